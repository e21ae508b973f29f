# A shop with orders in PostgreSQL and uploads on a volume. One file serves staging and production:
# all that differs between them is in their stored variables. See docs/guides/production.md.

x-swarmlet:
  survive: server

x-app: &app
  build: ./app
  environment:
    PGHOST: db
    PGDATABASE: shop
    # These two variables are set only to change the password.
    PGUSER: ${APP_USER:-shop}
    PGPASSWORD: ${APP_PASSWORD:-${DB_PASSWORD}}

services:
  web:
    <<: *app
    depends_on:
      migrate: {condition: service_completed_successfully}
    volumes: [uploads:/uploads]
    healthcheck:
      test: curl --fail --silent http://localhost:8000/health
      interval: 5s
    x-swarmlet:
      ingress: {host: "${SITE}", port: 8000}

  migrate:
    <<: *app
    command: python3 -m flask migrate
    depends_on:
      db: {condition: service_healthy}

  db:
    image: docker.io/library/postgres:17
    environment:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD: ${DB_PASSWORD}
    volumes: [data:/var/lib/postgresql/data]
    healthcheck:
      test: pg_isready --host localhost --username shop
      interval: 5s

volumes:
  data:
  uploads:
