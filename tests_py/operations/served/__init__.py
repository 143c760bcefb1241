"""What a cache serves by HTTP: metrics, reports, the dashboard."""
