# Scrapes every node of a swarmlet cluster. Turn on the cluster setting api.public, and create beside this file:
#
#   swarmlet auth token prometheus --role viewer --ttl 365d > swarmlet.token
#   swarmlet auth roots > swarmlet-ca.pem
global:
  scrape_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: swarmlet
    scheme: https
    authorization: &token {type: Bearer, credentials_file: swarmlet.token} # older releases have no default type in discovery
    tls_config: &tls {ca_file: swarmlet-ca.pem}
    # Each node lists all nodes. With two URLs, discovery survives the loss of one; Prometheus drops the duplicates.
    http_sd_configs:
      - {url: "https://10.77.0.1:8420/v1/metrics/targets", authorization: *token, tls_config: *tls}
      - {url: "https://10.77.0.2:8420/v1/metrics/targets", authorization: *token, tls_config: *tls}
