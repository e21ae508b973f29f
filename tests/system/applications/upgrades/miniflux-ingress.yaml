# Miniflux migrates PostgreSQL when it starts. It has no volume, so by default its new task starts beside the old one.
services:
  web:
    image: localhost/miniflux:${VERSION}
    restart: unless-stopped
    ports: ["8000:8080"]
    environment:
      DATABASE_URL: postgres://miniflux:sesame-123@db/miniflux?sslmode=disable
      RUN_MIGRATIONS: "1"
      CREATE_ADMIN: "1"
      ADMIN_USERNAME: ada
      ADMIN_PASSWORD: sesame-789
    depends_on: {db: {condition: service_healthy}}
    healthcheck: {test: [CMD, miniflux, -healthcheck, auto], interval: 30s, start_period: 3m, start_interval: 2s}
    x-swarmlet: {ingress: {host: miniflux.test, port: 8080}}
  db:
    image: postgres:17
    restart: unless-stopped
    environment: {POSTGRES_USER: miniflux, POSTGRES_PASSWORD: sesame-123}
    volumes: ["db:/var/lib/postgresql/data"]
    healthcheck: {test: pg_isready -h localhost -U miniflux, interval: 30s, start_period: 3m, start_interval: 2s}
volumes:
  db:
