# slogan: A Git server with SQLite.
services:
  gitea:
    image: gitea/gitea:latest
    environment: [SERVICE_URL_GITEA_3000]
    volumes: ["./data:/data"]
    healthcheck: {test: "curl -fs localhost:3000/api/healthz", start_period: 5m, start_interval: 2s}
