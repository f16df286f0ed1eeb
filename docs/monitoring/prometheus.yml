# A minimal configuration for trying out the rules: prometheus --config.file=prometheus.yml
# It uses the default scrape and evaluation intervals of one minute.
rule_files:
  - alerts.yml

scrape_configs:
  - job_name: my-service
    static_configs:
      - targets: ["127.0.0.1:9464"] # your service's metrics endpoint
