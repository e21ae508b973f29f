# Prometheus asks an exporter on every host, and tells Alertmanager what is wrong.
services:
  prometheus:
    image: prom/prometheus
    container_name: prometheus
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=7d
      - --rules.alert.resend-delay=5s
    ports: ["9090:9090"]
    volumes: [metrics:/prometheus]
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
      - {source: alerts, target: /etc/prometheus/alerts.yml}
    healthcheck:
      test: wget -q --spider http://localhost:9090/-/ready

  alertmanager:
    image: prom/alertmanager
    ports: ["9093:9093"]
    configs:
      - {source: alertmanager, target: /etc/alertmanager/alertmanager.yml}

  node-exporter:
    image: prom/node-exporter
    command: [--path.procfs=/host/proc, --path.sysfs=/host/sys]
    pid: host
    volumes:
      - /proc:/host/proc:ro
      - /sys:/host/sys:ro
    deploy: {mode: global}

volumes:
  metrics:

configs:
  prometheus:
    content: |
      global: {scrape_interval: 1s, evaluation_interval: 1s}
      rule_files: [alerts.yml]
      alerting:
        alertmanagers:
          - static_configs: [{targets: ["alertmanager:9093"]}]
      scrape_configs:
        - job_name: prometheus
          static_configs: [{targets: ["localhost:9090"]}]
        - job_name: alertmanager
          static_configs: [{targets: ["alertmanager:9093"]}]
        - job_name: hosts
          dns_sd_configs: [{names: [tasks.node-exporter], type: A, port: 9100, refresh_interval: 1s}]
  alerts:
    content: |
      groups:
        - name: always
          rules:
            - alert: Watchdog
              expr: vector(1)
              annotations: {summary: Whoever hears nothing of this one hears of no other alert either}
  alertmanager:
    content: |
      route: {receiver: nobody}
      receivers: [{name: nobody}]
