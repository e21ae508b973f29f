# The Django application migrates when it starts. Its uploads and PostgreSQL are on plain volumes of different nodes.
services:
  web:
    image: localhost/shop:${VERSION}
    restart: unless-stopped
    ports: ["8000:8000"]
    healthcheck: {test: "curl -fs localhost:8000/release", interval: 30s, start_period: 3m, start_interval: 2s}
    deploy: {placement: {constraints: [node.hostname==node3]}}
    environment: {POSTGRES_PASSWORD: sesame-123, RUN_MIGRATIONS: "1"}
    volumes: ["uploads:/uploads"]
    depends_on: {db: {condition: service_healthy}}
  db:
    image: postgres:17
    restart: unless-stopped
    environment: {POSTGRES_PASSWORD: sesame-123}
    volumes: ["db:/var/lib/postgresql/data"]
    healthcheck: {test: pg_isready -h localhost, interval: 30s, start_period: 3m, start_interval: 2s}
    deploy: {placement: {constraints: [node.hostname==node2]}}
volumes:
  db:
  uploads:
