# Scrapes one ClusterKit cluster. Replace the addresses and the name of the cluster.
global:
  scrape_interval: 15s
rule_files:
  - clusterkit.rules.yml
scrape_configs:
  - job_name: clusterkit
    static_configs:
      - targets: [node-1:7300, node-2:7300, node-3:7300]
        labels: { cluster: main }
    # In a secured cluster, scraping needs TLS and a token with the role `read`:
    # scheme: https
    # tls_config: { ca_file: /etc/prometheus/clusterkit-ca.pem }
    # authorization: { credentials_file: /etc/prometheus/clusterkit-token }
