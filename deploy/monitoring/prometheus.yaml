# Scrapes relay's admin listener. The alerts expect the job name "relay". See docs/deployment/monitoring.md.
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: relay
    scrape_interval: 15s
    # From another host or container, send a key from "relay key api prometheus --role read":
    # authorization: {credentials_file: /etc/prometheus/relay-key}
    static_configs:
      - targets: ["127.0.0.1:9080"]     # in a cluster, list every node
