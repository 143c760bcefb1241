# promtool tests for prometheus-alerts.yml, at its real durations.
# tests_py/operations/served/test_alerts.py runs the same rules on real caches.
rule_files: [prometheus-alerts.yml]
evaluation_interval: 1m
tests:
  - name: a dead server raises one alert for the workers of all jobs, with its zone
    interval: 1m
    input_series:
      - { series: 'dcc_cache_info{job="web", instance="a", cache="shop", prefix="dcc:"}', values: "1x60" }
      - { series: 'dcc_cache_info{job="tasks", instance="b", cache="shop", prefix="dcc:"}', values: "1x60" }
      - { series: 'dcc_cache_info{job="web", instance="c", cache="blog", prefix="dcc:"}', values: "1x60" }
      - { series: 'dcc_nodes{job="web", instance="a"}', values: "3x60" }
      - { series: 'dcc_node_live{job="web", instance="a", node="s1"}', values: "1x4 0x10 1x10" }
      - { series: 'dcc_node_live{job="tasks", instance="b", node="s1"}', values: "1x4 0x10 1x10" }
      - { series: 'dcc_node_live{job="web", instance="c", node="s1"}', values: "1x60" }
      - { series: 'dcc_server_zone{job="web", instance="a", node="s1", zone="east"}', values: "1x60" }
      - { series: 'dcc_server_zone{job="tasks", instance="b", node="s1", zone="east"}', values: "1x60" }
      - { series: 'dcc_server_state{job="web", instance="a", node="s1", state="live"}', values: "1x4 0x10 1x10" }
      - { series: 'dcc_zones_may_fail{job="web", instance="a"}', values: "1x4 0x10 1x10" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="CacheNodeDown"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 17m
        exp_samples: []
    alert_rule_test:
      - eval_time: 10m
        alertname: CacheNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, cache: shop, node: s1, zone: east }
            exp_annotations:
              summary: "Node s1 of the cache shop is down"
              description: "Processes that cannot reach it: 2. Restart or remove the server. For an in-process node, call recover_node or remove_node."

  - name: a long outage raises alerts, and a brief one does not
    interval: 1m
    input_series:
      - { series: 'dcc_cache_info{job="web", instance="a", cache="shop", prefix="dcc:"}', values: "1x60" }
      - { series: 'dcc_nodes{job="web", instance="a"}', values: "1x60" }
      - { series: 'dcc_live_nodes{job="web", instance="a"}', values: "1 1 0 1x16 0x20" }
      - { series: 'dcc_unanswered_total{job="web", instance="a", node="s1"}', values: "0 0 50x17 50+50x20" }
      - { series: 'dcc_journal_pending{job="web", instance="a"}', values: "0 0 9 0x16 9x20" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="CacheCallsUnanswered"}', value: 1 }
          - { labels: '{alertname="CacheHasNoLiveNode"}', value: 1 }
          - { labels: '{alertname="CacheInvalidationsArePending"}', value: 1 }

  - name: a server is not live, and another is misconfigured
    interval: 1m
    input_series:
      - { series: 'dcc_cache_info{job="web", instance="a", cache="shop", prefix="dcc:"}', values: "1x60" }
      - { series: 'dcc_cache_info{job="web", instance="b", cache="shop", prefix="dcc:"}', values: "1x60" }
      - { series: 'dcc_nodes{job="web", instance="a"}', values: "3x60" }
      - { series: 'dcc_node_live{job="web", instance="a", node="s1"}', values: "1x60" }
      - { series: 'dcc_server_state{job="web", instance="a", node="s1", state="live"}', values: "0x60" }
      - { series: 'dcc_server_advice{job="web", instance="a", node="s2"}', values: "1x60" }
      - { series: 'dcc_node_live{job="web", instance="b", node="s1"}', values: "1x60" }
      - { series: 'dcc_server_state{job="web", instance="b", node="s1", state="live"}', values: "0x60" }
      - { series: 'dcc_server_advice{job="web", instance="b", node="s2"}', values: "1x60" }
      - { series: 'dcc_zones_may_fail{job="web", instance="a"}', values: "0x60" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="CacheServerIsNotWhole"}', value: 1 }
          - { labels: '{alertname="CacheServerNeedsSetup"}', value: 1 }

  - name: of a full cache, one that is warming up and one that is too small, only the last raises an alert
    interval: 1m
    input_series:
      - { series: 'dcc_cache_info{job="web", instance="a", cache="full", prefix="dcc:"}', values: "1x60" }
      - { series: 'dcc_nodes{job="web", instance="a"}', values: "3x60" }
      - { series: 'dcc_hits_total{job="web", instance="a", node="s1"}', values: "0+100x60" }
      - { series: 'dcc_near_hits_total{job="web", instance="a"}', values: "0+900x60" }
      - { series: 'dcc_misses_total{job="web", instance="a", node="s1", reason="never_seen"}', values: "0+200x60" }
      - { series: 'dcc_evictions_total{job="web", instance="a", node="s1"}', values: "0+200x60" }
      - { series: 'dcc_cache_info{job="web", instance="b", cache="warming", prefix="dcc:"}', values: "1x60" }
      - { series: 'dcc_nodes{job="web", instance="b"}', values: "3x60" }
      - { series: 'dcc_hits_total{job="web", instance="b", node="s1"}', values: "0+100x60" }
      - { series: 'dcc_near_hits_total{job="web", instance="b"}', values: "0+900x60" }
      - { series: 'dcc_misses_total{job="web", instance="b", node="s1", reason="never_seen"}', values: "0+2000x60" }
      - { series: 'dcc_evictions_total{job="web", instance="b", node="s1"}', values: "0+0x60" }
      - { series: 'dcc_cache_info{job="web", instance="c", cache="small", prefix="dcc:"}', values: "1x60" }
      - { series: 'dcc_nodes{job="web", instance="c"}', values: "3x60" }
      - { series: 'dcc_hits_total{job="web", instance="c", node="s1"}', values: "0+100x60" }
      - { series: 'dcc_near_hits_total{job="web", instance="c"}', values: "0+900x60" }
      - { series: 'dcc_misses_total{job="web", instance="c", node="s1", reason="never_seen"}', values: "0+2000x60" }
      - { series: 'dcc_evictions_total{job="web", instance="c", node="s1"}', values: "0+2000x60" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="CacheIsTooSmall"}', value: 1 }

  - name: 10 ms is slow only for in-process nodes
    interval: 1m
    input_series:
      - { series: 'dcc_cache_info{job="web", instance="a", cache="shop", prefix="dcc:"}', values: "1x60" }
      - { series: 'dcc_nodes{job="web", instance="a"}', values: "1x60" }
      - { series: 'dcc_call_duration_seconds_bucket{job="web", instance="a", call="get", le="0.001"}', values: "0+50x60" }
      - { series: 'dcc_call_duration_seconds_bucket{job="web", instance="a", call="get", le="0.01"}', values: "0+100x60" }
      - { series: 'dcc_call_duration_seconds_bucket{job="web", instance="a", call="get", le="+Inf"}', values: "0+100x60" }
      - { series: 'dcc_gossip_rounds_total{job="web", instance="b"}', values: "0+60x60" }
      - { series: 'dcc_call_duration_seconds_bucket{job="web", instance="b", call="get", le="0.001"}', values: "0+50x60" }
      - { series: 'dcc_call_duration_seconds_bucket{job="web", instance="b", call="get", le="0.01"}', values: "0+100x60" }
      - { series: 'dcc_call_duration_seconds_bucket{job="web", instance="b", call="get", le="+Inf"}', values: "0+100x60" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="CacheGetsAreSlow"}', value: 1 }

  - name: in-process nodes are too small and do not replicate
    interval: 1m
    input_series:
      - { series: 'dcc_nodes{job="web", instance="a"}', values: "3x60" }
      - { series: 'dcc_replicas{job="web", instance="a"}', values: "2x60" }
      - { series: 'dcc_keys{job="web", instance="a"}', values: "1000x60" }
      - { series: 'dcc_copies_in_use{job="web", instance="a"}', values: "1.2x60" }
      - { series: 'dcc_oldest_unseen_write_age_seconds{job="web", instance="a"}', values: "100x60" }
      - { series: 'dcc_unsynced_partitions{job="web", instance="a", node="1"}', values: "4x60" }
      - { series: 'dcc_hits_total{job="web", instance="a", node="0"}', values: "0+6000x60" }
      - { series: 'dcc_misses_total{job="web", instance="a", node="0", reason="evicted"}', values: "0+1200x60" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="CacheDoesNotConverge"}', value: 1 }
          - { labels: '{alertname="CacheIsTooSmall"}', value: 1 }
          - { labels: '{alertname="CacheLacksCopies"}', value: 1 }
          - { labels: '{alertname="CacheNodeDoesNotSync"}', value: 1 }

  - name: one of a job's two caches vanishes
    interval: 1m
    input_series:
      - { series: 'dcc_cache_info{job="web", instance="a", cache="shop", prefix="dcc:"}', values: "1x60" }
      - { series: 'dcc_nodes{job="web", instance="a"}', values: "1x60" }
      - { series: 'dcc_cache_info{job="web", instance="b", cache="blog", prefix="dcc:"}', values: "1x9 stale" }
      - { series: 'up{job="web", instance="b"}', values: "1x9 0x50" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 14m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="CacheMetricsAreMissing"}', value: 1 }

  - name: a cache gets another name, and a host with a local cache is retired
    interval: 1m
    input_series:
      - { series: 'dcc_cache_info{job="web", instance="a", cache="shop", prefix="dcc:"}', values: "1x9 stale" }
      - { series: 'dcc_cache_info{job="web", instance="a", cache="renamed", prefix="dcc:"}', values: "_x10 1x50" }
      - { series: 'dcc_nodes{job="web", instance="a"}', values: "1x60" }
      - { series: 'up{job="web", instance="a"}', values: "1x60" }
      - { series: 'dcc_cache_info{job="web", instance="b", cache="local", prefix="dcc:"}', values: "1x9 stale" }
      - { series: 'up{job="web", instance="b"}', values: "1x9 stale" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  - name: nothing was ever scraped
    interval: 1m
    input_series:
      - { series: 'up{job="web", instance="a"}', values: "0x60" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="CacheMetricsAreMissing"}', value: 1 }

  - name: a repair service finds no cache, at first because no application has connected
    interval: 1m
    input_series:
      - { series: 'dcc_repair_waiting{job="repair", instance="b", reason="cache"}', values: "1x60" }
      - { series: 'dcc_cache_info{job="web", instance="a", cache="shop", prefix="dcc:", kind="fleet"}', values: "_x20 1x40" }
    promql_expr_test:
      - expr: count(ALERTS{alertname="CacheRepairIsWaiting", alertstate="firing"})
        eval_time: 19m
        exp_samples: []
      - expr: count(ALERTS{alertname="CacheRepairIsWaiting", alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { labels: "{}", value: 1 }

  - name: a fleet has one zone, and the repair services of another wait for their servers
    interval: 1m
    input_series:
      - { series: 'dcc_cache_info{job="web", instance="a", cache="shop", prefix="dcc:"}', values: "1x60" }
      - { series: 'dcc_nodes{job="web", instance="a"}', values: "3x60" }
      - { series: 'dcc_zones_may_fail{job="web", instance="a"}', values: "0x60" }
      - { series: 'dcc_repair_waiting{job="repair", instance="b", reason="servers"}', values: "1x60" }
      - { series: 'dcc_repair_waiting{job="repair", instance="c", reason="servers"}', values: "1x60" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="CacheCannotLoseAZone"}', value: 1 }
          - { labels: '{alertname="CacheRepairIsWaiting"}', value: 1 }
