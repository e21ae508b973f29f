services:
  ntfy:
    image: binwiederhier/ntfy
    command: serve
    ports: [$PORT]
    volumes: ["../files/etc:/etc/ntfy", "../files/cache:/cache"]
    healthcheck: {test: "wget -qO- localhost:$PORT/v1/health", start_period: 5m, start_interval: 2s}
