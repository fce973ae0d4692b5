# Scrapes the monitor and evaluates the same alert rules. Used by the Compose profile and the Kubernetes component
# `monitoring`. Notifications are sent by the monitor, not by Prometheus.
global: {scrape_interval: 15s, evaluation_interval: 15s}
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: tiering
    basic_auth: {username: tiering, password_file: /tmp/password}
    file_sd_configs: [{files: [monitor.yaml]}]
