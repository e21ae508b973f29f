services:
  prometheus:
    image: prom/prometheus:latest
    command: [--config.file=/etc/scrape.yml, --storage.tsdb.path=/samples]
    volumes: ["../files/scrape.yml:/etc/scrape.yml", "samples:/samples"]
volumes:
  samples: {name: shared-samples}
