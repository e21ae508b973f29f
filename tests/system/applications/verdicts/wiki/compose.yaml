services:
  web:
    image: python:3
    command: python3 /app.py serve
    configs: [{source: app, target: /app.py}]
    environment: {ENGINE: files, RELEASE: "${RELEASE}"}
    working_dir: /data
    volumes: ["data:/data"]
    restart: unless-stopped
    healthcheck: {test: "wget -qO- 127.0.0.1:8000/health", interval: 30s, start_period: 5m, start_interval: 1s}
    x-swarmlet: {ingress: {host: wiki.test, port: 8000}}
    depends_on: {migrate: {condition: service_completed_successfully}}
  migrate:
    image: python:3
    command: python3 /app.py migrate
    configs: [{source: app, target: /app.py}]
    environment: {ENGINE: files, RELEASE: "${RELEASE}"}
    working_dir: /data
    volumes: ["data:/data"]
configs:
  app: {file: ../app.py}
volumes:
  data:
