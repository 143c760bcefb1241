# Alerts for caches whose metrics Prometheus scrapes: `cache.serve()` answers at /metrics.
# Try them: promtool check rules docs/prometheus-alerts.yml; promtool test rules docs/prometheus-alerts.test.yml
groups:
  - name: distributed-consistent-cache
    rules:
      - alert: CacheNodeDown
        expr: dcc_node_live == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} of the cache at {{ $labels.instance }} is down"
          description: "Other replicas serve its keys. For a node, call recover_node or remove_node. For a server, restart it or call remove_server."

      - alert: CacheHasNoLiveNode
        expr: dcc_live_nodes == 0
        labels: { severity: critical }
        annotations:
          summary: "Every node of the cache at {{ $labels.instance }} is down"
          description: "Every get misses and every put fails."

      - alert: CacheCallsUnanswered
        expr: sum by (instance, job) (rate(dcc_unanswered_total[5m])) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Calls to the cache at {{ $labels.instance }} reach too few replicas"
          description: "{{ $value | humanize }} calls a second raise QuorumError or NoLiveNodeError."

      - alert: CacheLacksCopies
        expr: dcc_copies < 0.9 * dcc_keys * (dcc_replicas < dcc_live_nodes or dcc_live_nodes) and dcc_keys > 100
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Entries of the cache at {{ $labels.instance }} have fewer replicas than configured"
          description: "Nodes are too small for the number of replicas, or repair does not keep up: see dcc_evictions_total and dcc_repairs_total."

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

      - alert: CacheServerIsNotWhole
        expr: dcc_server_state{state=~"cold|behind"} == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Server {{ $labels.node }} of the cache at {{ $labels.instance }} is {{ $labels.state }}"
          description: "It lost its data or missed writes, and repair is blocked because a server is down or full."

      - alert: CacheServerNeedsSetup
        expr: dcc_server_advice > 0
        for: 10m
        labels: { severity: info }
        annotations:
          summary: "Server {{ $labels.node }} of the cache at {{ $labels.instance }} is misconfigured"
          description: "Cache.servers() and the dashboard say what to do."

      - alert: CacheIsTooSmall
        expr: |
          sum by (instance, job) (rate(dcc_misses_total{reason="evicted"}[15m]))
            > 0.1 * (sum by (instance, job) (rate(dcc_hits_total[15m])) + sum by (instance, job) (rate(dcc_misses_total[15m])))
        for: 30m
        labels: { severity: info }
        annotations:
          summary: "More than a tenth of gets at {{ $labels.instance }} miss because the entry was evicted"
          description: "More memory for each node would turn these into hits."

      - alert: CacheGetsAreSlow
        expr: |
          histogram_quantile(0.99, sum by (instance, job, le) (rate(dcc_call_duration_seconds_bucket{call="get"}[5m]))) > 0.001
        for: 10m
        labels: { severity: info }
        annotations:
          summary: "One get in a hundred at {{ $labels.instance }} takes more than a millisecond"
          description: "Values are large, or threads wait for each other: see dcc_lock_waits_total."
