# slogan: A search engine behind a generated key.
# port: 7700
services:
  meilisearch:
    image: getmeili/meilisearch:latest
    environment:
      SERVICE_FQDN_SEARCH:
      MEILI_MASTER_KEY: $SERVICE_HEX_64_SEARCH
      MEILI_NO_ANALYTICS: ${NO_ANALYTICS:-true}
    volumes: ["index:/meili_data"]
    healthcheck: {test: "curl -fs localhost:7700/health", start_period: 5m, start_interval: 2s}
