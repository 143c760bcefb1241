# promtool tests for prometheus-alerts.yml: each alert fires for its condition, and not earlier.
rule_files: [prometheus-alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - { series: 'dcc_node_live{instance="a", job="c", node="0"}', values: "1x40" }
      - { series: 'dcc_node_live{instance="a", job="c", node="1"}', values: "1x9 0x20 1x9" }
      - { series: 'dcc_live_nodes{instance="a", job="c"}', values: "2x9 1x20 2x9" }
      - { series: 'dcc_replicas{instance="a", job="c"}', values: "2x40" }
      - { series: 'dcc_keys{instance="a", job="c"}', values: "1000x40" }
      - { series: 'dcc_copies{instance="a", job="c"}', values: "2000x9 1000x29" }
      - { series: 'dcc_unanswered_total{instance="a", job="c", node="0"}', values: "0x40" }
      - { series: 'dcc_oldest_unseen_write_age_seconds{instance="a", job="c"}', values: "0x9 100x20 0x9" }
      - { series: 'dcc_unsynced_partitions{instance="a", job="c", node="1"}', values: "0x40" }
    alert_rule_test:
      - { eval_time: 8m, alertname: CacheNodeDown }
      - eval_time: 15m
        alertname: CacheNodeDown
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, job: c, node: "1" }
            exp_annotations:
              summary: "Node 1 of the cache at a is down"
              description: "Other replicas serve its keys. For a node, call recover_node or remove_node. For a server, restart it or call remove_server."
      - { eval_time: 35m, alertname: CacheNodeDown }
      - { eval_time: 15m, alertname: CacheHasNoLiveNode }
      # With one live node there cannot be two copies; with two there should be.
      - { eval_time: 28m, alertname: CacheLacksCopies }
      - { eval_time: 38m, alertname: CacheCallsUnanswered }
      - { eval_time: 12m, alertname: CacheDoesNotConverge }
      - eval_time: 20m
        alertname: CacheDoesNotConverge
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, job: c }
            exp_annotations:
              summary: "A write to the cache at a has not reached every replica for 1m 40s"
              description: "Gossip is off, or the network is partitioned."
  - interval: 1m
    input_series:
      - { series: 'dcc_live_nodes{instance="a", job="c"}', values: "3x60" }
      - { series: 'dcc_replicas{instance="a", job="c"}', values: "2x60" }
      - { series: 'dcc_keys{instance="a", job="c"}', values: "1000x60" }
      - { series: 'dcc_copies{instance="a", job="c"}', values: "1500x60" }
      - { series: 'dcc_unanswered_total{instance="a", job="c", node="0"}', values: "0+60x60" }
      - { series: 'dcc_unsynced_partitions{instance="a", job="c", node="1"}', values: "4x60" }
      - { series: 'dcc_misses_total{instance="a", job="c", node="0", reason="evicted"}', values: "0+1200x60" }
      - { series: 'dcc_misses_total{instance="a", job="c", node="0", reason="never_seen"}', values: "0+600x60" }
      - { series: 'dcc_hits_total{instance="a", job="c", node="0"}', values: "0+6000x60" }
      - { series: 'dcc_call_duration_seconds_bucket{instance="a", job="c", call="get", le="0.001"}', values: "0+50x60" }
      - { series: 'dcc_call_duration_seconds_bucket{instance="a", job="c", call="get", le="0.01"}', values: "0+100x60" }
      - { series: 'dcc_call_duration_seconds_bucket{instance="a", job="c", call="get", le="+Inf"}', values: "0+100x60" }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"})
        eval_time: 55m
        exp_samples: [{ value: 5 }]
      - expr: count(ALERTS{alertstate="firing", alertname=~"CacheLacksCopies|CacheCallsUnanswered|CacheNodeDoesNotSync|CacheIsTooSmall|CacheGetsAreSlow"})
        eval_time: 55m
        exp_samples: [{ value: 5 }]
  - interval: 1m
    input_series:
      - { series: 'dcc_live_nodes{instance="a", job="c"}', values: "0x5" }
    alert_rule_test:
      - eval_time: 2m
        alertname: CacheHasNoLiveNode
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, job: c }
            exp_annotations:
              summary: "Every node of the cache at a is down"
              description: "Every get misses and every put fails."
  - interval: 1m
    input_series:
      - { series: 'dcc_server_state{instance="a", job="c", node="valkey://b", state="behind"}', values: "0x5 1x20 0x9" }
      - { series: 'dcc_server_state{instance="a", job="c", node="valkey://b", state="live"}', values: "1x5 0x20 1x9" }
      - { series: 'dcc_server_advice{instance="a", job="c", node="valkey://b"}', values: "1x40" }
    alert_rule_test:
      - { eval_time: 10m, alertname: CacheServerIsNotWhole }
      - eval_time: 20m
        alertname: CacheServerIsNotWhole
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, job: c, node: "valkey://b", state: behind }
            exp_annotations:
              summary: "Server valkey://b of the cache at a is behind"
              description: "It lost its data or missed writes, and repair is blocked because a server is down or full."
      - { eval_time: 30m, alertname: CacheServerIsNotWhole }
      - eval_time: 20m
        alertname: CacheServerNeedsSetup
        exp_alerts:
          - exp_labels: { severity: info, instance: a, job: c, node: "valkey://b" }
            exp_annotations:
              summary: "Server valkey://b of the cache at a is misconfigured"
              description: "Cache.servers() and the dashboard say what to do."
