# Gitea migrates in its image's entry point. Its files and MariaDB are on plain volumes.
services:
  web:
    image: localhost/gitea:${VERSION}
    restart: unless-stopped
    ports: ["8000:3000"]
    volumes: ["data:/data"]
    depends_on: {db: {condition: service_healthy}}
    healthcheck: {test: "curl -fs localhost:3000/api/healthz", interval: 30s, start_period: 5m, start_interval: 2s}
    x-swarmlet: {ingress: {host: gitea.test, port: 3000}}
  db:
    image: mariadb:11
    restart: unless-stopped
    environment: {MARIADB_ROOT_PASSWORD: sesame-123, MARIADB_DATABASE: gitea}
    volumes: ["db:/var/lib/mysql"]
    healthcheck:
      test: mariadb --skip-ssl -h 127.0.0.1 -psesame-123 -e 'SELECT 1'
      interval: 30s
      start_period: 3m
      start_interval: 2s
volumes:
  data:
  db:
