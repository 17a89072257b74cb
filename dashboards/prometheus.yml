# Scrapes three members on this machine and evaluates the rules. Start it with: prometheus --config.file=dashboards/prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files:
  - rules.yml
scrape_configs:
  - job_name: actd
    static_configs:
      # The boards and alerts name a member by its label instance.
      - {targets: ["127.0.0.1:2379"], labels: {instance: m1}}
      - {targets: ["127.0.0.1:2389"], labels: {instance: m2}}
      - {targets: ["127.0.0.1:2399"], labels: {instance: m3}}
