# The Prometheus configuration of compose.yml. In production, use the same job with the addresses of your nodes.
global: {scrape_interval: 10s, evaluation_interval: 10s}
rule_files: [alerts.yml]
scrape_configs:
  - job_name: holdfast
    static_configs:
      - targets: ["n1:7601", "n2:7601", "n3:7601"]
        labels: {cluster: holdfast-compose}
