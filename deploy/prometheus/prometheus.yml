# Example of a Prometheus configuration. Use one job per cluster, because the alert rules group by `job`.
# Scrape the HTTP port: `mgmt_addr`, or `http_addr` on nodes with mgmt_proto=grpc.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules.yml

# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: ["alertmanager:9093"]

scrape_configs:
  # Without TLS, for nodes with insecure_network.
  - job_name: orders
    static_configs:
      - targets: ["10.0.0.1:17946", "10.0.0.2:17946", "10.0.0.3:17946"]

  # Targets from files that a deployment writes, such as [{"targets": ["10.0.1.1:17946"]}]. Prometheus reloads them.
  - job_name: invoices
    file_sd_configs:
      - files: ["nodes/*.json"]

  # With TLS. If the nodes set `tls_ca`, Prometheus needs a client certificate.
  # If they have a secret, `coterie tls export` writes the three files. Then add `server_name: localhost`.
  - job_name: payments
    scheme: https
    tls_config:
      ca_file: /etc/coterie/tls/ca.pem
      cert_file: /etc/coterie/tls/prometheus.pem
      key_file: /etc/coterie/tls/prometheus-key.pem
    static_configs:
      - targets: ["n1.example.org:17946", "n2.example.org:17946", "n3.example.org:17946"]
