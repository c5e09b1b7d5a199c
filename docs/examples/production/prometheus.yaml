# For Prometheus on the node's machine. To scrape from another host, see docs/deployment/monitoring.md.
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: relay
    scrape_interval: 15s
    static_configs:
      - targets: ["127.0.0.1:8080"]
