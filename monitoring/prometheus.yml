# Example Prometheus configuration. Start the nodes with `coracle serve --http`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
# To deliver alerts through Alertmanager:
#alerting: { alertmanagers: [{ static_configs: [{ targets: ["127.0.0.1:9093"] }] }] }
scrape_configs:
  - job_name: coracle
    # If the nodes use --api-tls:
    #scheme: https
    #tls_config: { ca_file: ca.pem }
    # If authentication is enabled:
    #authorization: { credentials_file: prometheus.token }
    static_configs:
      - targets: ["10.0.0.1:9790", "10.0.0.2:9790", "10.0.0.3:9790"]
