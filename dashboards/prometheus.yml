# Scrapes the two example clusters and evaluates the rules. Start it with: prometheus --config.file=dashboards/prometheus.yml
# Each cluster is a job, and the label instance is the name of a member. Delete the job that you do not run.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files:
  - rules.yml
scrape_configs:
  # config/manual/examples.md
  - job_name: actd-examples
    static_configs:
      - {targets: ["127.0.0.1:12379"], labels: {instance: m1}}
      - {targets: ["127.0.0.1:22379"], labels: {instance: m2}}
      - {targets: ["127.0.0.1:32379"], labels: {instance: m3}}
  # config/three-node
  - job_name: actd-three-node
    static_configs:
      - {targets: ["127.0.0.1:2379"], labels: {instance: a}}
      - {targets: ["127.0.0.1:2389"], labels: {instance: b}}
      - {targets: ["127.0.0.1:2399"], labels: {instance: c}}
