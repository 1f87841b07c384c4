# Scrapes the processes that `magnetar local start` starts; see docs/operate/monitoring.md.
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: magnetar-brokers
    metrics_path: /metrics/summary
    static_configs:
      - targets: ["127.0.0.1:8080", "127.0.0.1:8090"]
  - job_name: magnetar-bookies
    static_configs:
      - targets: ["127.0.0.1:8001", "127.0.0.1:8002", "127.0.0.1:8003", "127.0.0.1:8004"]
