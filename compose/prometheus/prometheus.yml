global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files:
  - rules.yaml
scrape_configs:
  # The OutboxExporterDown alert depends on this job name.
  - job_name: outbox
    static_configs:
      - targets: ["metrics:9464"]
