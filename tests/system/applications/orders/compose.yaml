# A built application with uploads, and its database on a replicated volume. Every version of swarmlet can deploy it.
name: orders
services:
  web:
    build: .
    restart: unless-stopped
    environment: {RELEASE: "${RELEASE}"}
    secrets: [db_password]
    volumes: ["uploads:/uploads"]
    depends_on: {db: {condition: service_healthy}}
    healthcheck: {test: "curl -fs localhost:8000/release", interval: 30s, start_period: 3m, start_interval: 2s}
    x-swarmlet: {ingress: {host: orders.internal, port: 8000}}
  db:
    image: docker.io/library/postgres:17
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/db_password}
    secrets: [db_password]
    volumes: ["db:/var/lib/postgresql/data"]
    healthcheck: {test: pg_isready -h localhost, interval: 30s, start_period: 3m, start_interval: 2s}
volumes:
  db: {x-swarmlet: {replicas: 2}}
  uploads:
secrets:
  db_password: {environment: DB_PASSWORD}
