# Prometheus scrapes the agents directly, without an exporter. Samples have the labels `scope` (the cluster) and `name` (the member).
global:
  scrape_interval: 15s
  scrape_timeout: 5s
  evaluation_interval: 15s

rule_files:
- prometheus-rules.yml

scrape_configs:
- job_name: primacy
  static_configs:
  - targets: ['10.0.0.11:8008', '10.0.0.12:8008', '10.0.0.13:8008']
  # If the REST API uses HTTPS (cert_file and key_file only if it requires client certificates):
  # scheme: https
  # tls_config: {ca_file: /etc/prometheus/ca.pem, cert_file: /etc/prometheus/client.pem, key_file: /etc/prometheus/client.key}
# If applications connect through `primacy router`:
# - job_name: primacy-router
#   static_configs:
#   - targets: ['10.0.0.21:8009', '10.0.0.22:8009']
