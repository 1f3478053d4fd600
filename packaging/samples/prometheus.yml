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
  # After `primacy init`, copy a member's /etc/primacy/tls/all.pem beside this file. For a REST API without TLS, delete the next two settings.
  scheme: https
  # Add cert_file and key_file only if the REST API requires client certificates.
  tls_config: {ca_file: all.pem}
# If applications connect through `primacy router`:
# - job_name: primacy-router
#   static_configs:
#   - targets: ['10.0.0.21:8009', '10.0.0.22:8009']
