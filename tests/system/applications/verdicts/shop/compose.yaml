services:
  web:
    image: python:3
    command: python3 /app.py serve
    configs: [{source: app, target: /app.py}]
    environment: {ENGINE: postgres, RELEASE: "${RELEASE}", PGHOST: db, PGPASSWORD: sesame-123}
    restart: unless-stopped
    healthcheck: {test: "wget -qO- 127.0.0.1:8000/health", interval: 30s, start_period: 5m, start_interval: 1s}
    x-swarmlet: {ingress: {host: shop.test, port: 8000}}
    depends_on: {migrate: {condition: service_completed_successfully}}
  migrate:
    image: python:3
    command: python3 /app.py migrate
    configs: [{source: app, target: /app.py}]
    environment: {ENGINE: postgres, RELEASE: "${RELEASE}", PGHOST: db, PGPASSWORD: sesame-123}
    depends_on: {db: {condition: service_healthy}}
  db:
    image: postgres:17
    restart: unless-stopped
    environment: {POSTGRES_PASSWORD: sesame-123}
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: pg_isready -h localhost -U postgres, interval: 30s, start_period: 5m, start_interval: 1s}
configs:
  app: {file: ../app.py}
volumes:
  data:
