services:
  web:
    image: python:3
    command: python3 /app.py migrate serve
    configs: [{source: app, target: /app.py}]
    environment: {ENGINE: sqlite, RELEASE: "${RELEASE}"}
    working_dir: /data
    volumes: ["data:/data"]
    restart: unless-stopped
    healthcheck: {test: "wget -qO- 127.0.0.1:8000/health", interval: 30s, start_period: 5m, start_interval: 1s}
    x-swarmlet: {ingress: {host: notes.test, port: 8000}}
configs:
  app: {file: ../app.py}
volumes:
  data:
