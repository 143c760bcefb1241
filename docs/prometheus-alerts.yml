# Alerts for the metrics that `cache.serve()` exports at /metrics. Scrape each process at least once a minute.
# Try them: promtool check rules docs/prometheus-alerts.yml; promtool test rules docs/prometheus-alerts.test.yml
#
# All workers of a cache on servers report the same servers, so the rules group by `cache`, not by worker.
# With in-process nodes, each worker is a cache of its own, and `cache` is its instance.
groups:
  - name: distributed-consistent-cache
    rules:
      # The cache of each process.
      - record: instance:dcc_cache:info
        expr: |
          group by (job, instance, cache, prefix) (dcc_cache_info)
            or on (job, instance) label_join(group by (job, instance) (dcc_nodes), "cache", "", "instance")

      - record: instance:dcc_gets:rate15m
        expr: |
          sum by (job, instance) (
            rate(dcc_hits_total[15m]) or rate(dcc_near_hits_total[15m]) or rate(dcc_misses_total[15m])
          )

      # The in-process caches of a job count as one, because workers come and go.
      - record: job:dcc_caches:count
        expr: |
          count by (job) (
            group by (job, cache, prefix) (dcc_cache_info)
              or group by (job) (dcc_nodes unless on (job, instance) dcc_cache_info)
          )

      - alert: CacheNodeDown
        expr: |
          count by (cache, node, zone) (
            (dcc_server_zone and on (job, instance, node) dcc_node_live == 0 or on (job, instance, node) dcc_node_live == 0)
              * on (job, instance) group_left (cache) instance:dcc_cache:info
          )
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} of the cache {{ $labels.cache }} is down"
          description: "Processes that cannot reach it: {{ $value }}. Restart or remove the server. For an in-process node, call recover_node or remove_node."

      - alert: CacheHasNoLiveNode
        expr: count by (cache) (instance:dcc_cache:info and on (job, instance) dcc_live_nodes == 0)
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Every node of the cache {{ $labels.cache }} is down"
          description: "Processes that reach none: {{ $value }}. Their gets miss and their puts fail."

      # The range is shorter than `for`, so a brief failover does not count.
      - alert: CacheCallsUnanswered
        expr: |
          sum by (cache) (rate(dcc_unanswered_total[3m]) * on (job, instance) group_left (cache) instance:dcc_cache:info) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Calls to the cache {{ $labels.cache }} fail"
          description: "{{ $value | humanize }} calls a second reach too few replicas, or are refused."

      # A full cache evicts the replicas of unused keys one by one, so only the keys in use count.
      - alert: CacheLacksCopies
        expr: |
          min by (cache, prefix) (
            (
              dcc_copies_in_use < 0.8 * (dcc_replicas < dcc_nodes or dcc_nodes)
                and dcc_keys > 100
                unless on (job, instance) (dcc_node_live == 0 or dcc_server_state{state="live"} == 0)
            ) * on (job, instance) group_left (cache, prefix) instance:dcc_cache:info
          )
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Keys in use in the cache {{ $labels.cache }} have only {{ $value | humanize }} replicas"
          description: "One failure would cause misses. Give every node the same memory, or add memory."

      # A server does not record which keys it has evicted. The sign there is that many gets find no record while the
      # servers evict as many keys.
      - alert: CacheIsTooSmall
        expr: |
          count by (job) (
            sum by (job, instance) (rate(dcc_misses_total{reason="evicted"}[15m])) > 0.1 * instance:dcc_gets:rate15m
          )
          or count by (cache) (
            0.3 * sum by (cache, prefix) (instance:dcc_cache:info * on (job, instance) group_left () instance:dcc_gets:rate15m)
              < sum by (cache, prefix) (
                rate(dcc_misses_total{reason="never_seen"}[15m]) * on (job, instance) group_left (cache, prefix) dcc_cache_info
              )
              < on (cache) group_left () sum by (cache) (
                max by (cache, node) (rate(dcc_evictions_total[15m]) * on (job, instance) group_left (cache) dcc_cache_info)
              )
          )
        for: 30m
        labels: { severity: info }
        annotations:
          summary: "Many gets from the cache {{ or $labels.cache $labels.job }} miss because the entry was evicted"
          description: "`dccache report` or cache.advise() says whether more memory helps. On servers, keys that are read only once look the same."

      # Slow is 1 ms for in-process nodes, which alone gossip, and 25 ms for servers.
      - alert: CacheGetsAreSlow
        expr: |
          histogram_quantile(0.99, sum by (job, le) (
            rate(dcc_call_duration_seconds_bucket{call="get"}[5m]) and on (job, instance) dcc_gossip_rounds_total
          )) > 0.001
          or histogram_quantile(0.99, sum by (cache, le) (
            rate(dcc_call_duration_seconds_bucket{call="get"}[5m]) * on (job, instance) group_left (cache) dcc_cache_info
          )) > 0.025
        for: 10m
        labels: { severity: info }
        annotations:
          summary: "One get in a hundred from the cache {{ or $labels.cache $labels.job }} takes {{ $value | humanizeDuration }}"
          description: "Values are large, a server is busy (dcc_server_round_trip_seconds), or threads wait (dcc_lock_waits_total)."

      # A job has lost all its caches, or one of them while a scrape fails. A worker that exits is no fault.
      - alert: CacheMetricsAreMissing
        expr: |
          (max_over_time(job:dcc_caches:count[2h]) unless job:dcc_caches:count)
            or (quantile_over_time(0.9, job:dcc_caches:count[2h]) > job:dcc_caches:count and on (job) up == 0)
            or on () absent({__name__=~"dcc_nodes|dcc_repair_waiting"})
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The metrics of a cache are missing{{ with $labels.job }} from the job {{ . }}{{ end }}"
          description: "No other alert can fire for it. Check the targets in Prometheus, and that the workers call cache.serve()."

      # Only in-process nodes.

      - alert: CacheDoesNotConverge
        expr: dcc_oldest_unseen_write_age_seconds > 60
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A write to the cache at {{ $labels.instance }} has not reached every replica for {{ $value | humanizeDuration }}"
          description: "Gossip is off, or the network is partitioned."

      - alert: CacheNodeDoesNotSync
        expr: dcc_unsynced_partitions > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} of the cache at {{ $labels.instance }} has not yet pulled {{ $value }} partitions"
          description: "It cannot reach the nodes that hold the writes it missed. Meanwhile reads also ask other replicas."

      # Only servers.

      - alert: CacheServerIsNotWhole
        expr: |
          count by (cache, node) (
            (dcc_server_state{state="live"} == 0 and on (job, instance, node) dcc_node_live == 1)
              * on (job, instance) group_left (cache) instance:dcc_cache:info
          )
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Server {{ $labels.node }} of the cache {{ $labels.cache }} is up, but not live"
          description: "It lost its data or missed writes, and repair is blocked because a server is down or full. See dcc_server_state."

      - alert: CacheInvalidationsArePending
        expr: sum by (cache) (dcc_journal_pending * on (job, instance) group_left (cache) instance:dcc_cache:info) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} invalidations have not reached the cache {{ $labels.cache }}"
          description: "Other workers may read old values. Restore the connection first: a worker that exits loses its invalidations."

      - alert: CacheServerNeedsSetup
        expr: max by (cache, node) (dcc_server_advice * on (job, instance) group_left (cache) instance:dcc_cache:info) > 0
        for: 10m
        labels: { severity: info }
        annotations:
          summary: "Server {{ $labels.node }} of the cache {{ $labels.cache }} is misconfigured"
          description: "`dccache fleet status` and cache.servers() say what to do."

      # A server that is not live lowers the figure too, and has an alert of its own.
      - alert: CacheCannotLoseAZone
        expr: |
          count by (cache, prefix) (
            instance:dcc_cache:info and on (job, instance) dcc_zones_may_fail == 0
              unless on (job, instance) dcc_server_state{state="live"} == 0
          )
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The cache {{ $labels.cache }} loses keys if one zone fails"
          description: "All servers are live, but some keys have replicas in only one zone. Add a zone, or raise the number of replicas."

      # A new fleet has no cache until an application connects. If one has connected, the service's prefix is wrong.
      - alert: CacheRepairIsWaiting
        expr: |
          count by (job, cache) (
            dcc_repair_waiting{reason="servers"} == 1
              or dcc_repair_waiting{reason="cache"} == 1 and on () dcc_cache_info{kind="fleet"}
          )
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The repair service of {{ or $labels.cache $labels.job }} repairs nothing"
          description: "Servers are silent or refuse the login, or they have no cache with its prefix. The service's log says which."
