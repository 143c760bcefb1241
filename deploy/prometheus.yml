# Each process is a target of its own. Never scrape through a load balancer.
global:
  scrape_interval: 15s
# Relative to this file. Outside the repository, copy the alerts too, and change this path.
rule_files: [../docs/prometheus-alerts.yml]
scrape_configs:
  # On Kubernetes, the names are cache-0.cache.dccache.svc.cluster.local and so on.
  - job_name: dccache-repair
    static_configs:
      - targets: ["cache-1.example:9120", "cache-2.example:9120", "cache-3.example:9120"]
  # Each worker takes the first free port. List twice as many as there are workers: a reload runs old and new together.
  - job_name: dccache-workers
    static_configs:
      - targets: ["app-1.example:9130", "app-1.example:9131", "app-1.example:9132", "app-1.example:9133"]
