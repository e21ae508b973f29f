# slogan: A feed reader with PostgreSQL.
services:
  miniflux:
    image: ghcr.io/miniflux/miniflux:latest
    environment:
      SERVICE_URL_READER_8080:
      BASE_URL: $SERVICE_URL_READER
      DATABASE_URL: postgres://$SERVICE_USER_DB:$SERVICE_PASSWORDWITHSYMBOLS_DB@db/feeds?sslmode=disable
      ADMIN_USERNAME: $SERVICE_USER_OWNER
      ADMIN_PASSWORD: $SERVICE_PASSWORD_OWNER
      CREATE_ADMIN: 1
      RUN_MIGRATIONS: 1
    depends_on: {db: {condition: service_healthy}}
    healthcheck: {test: [CMD, miniflux, -healthcheck, auto], start_period: 5m, start_interval: 2s}
  db:
    image: postgres:16-alpine
    environment: [POSTGRES_USER=$SERVICE_USER_DB, POSTGRES_PASSWORD=$SERVICE_PASSWORDWITHSYMBOLS_DB, POSTGRES_DB=feeds]
    volumes: ["db:/var/lib/postgresql/data"]
    healthcheck: {test: pg_isready -h localhost -U $$SERVICE_USER_DB -d feeds, start_period: 5m, start_interval: 2s}
