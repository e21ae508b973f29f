# ntfy migrates its two SQLite databases when it starts, and an older version refuses to open them afterwards.
services:
  web:
    image: localhost/ntfy:${VERSION}
    restart: unless-stopped
    command: [serve]
    ports: ["8000:80"]
    environment:
      NTFY_BASE_URL: http://ntfy.example.org
      NTFY_CACHE_FILE: /var/cache/ntfy/cache.db
      NTFY_ATTACHMENT_CACHE_DIR: /var/cache/ntfy/attachments
      NTFY_AUTH_FILE: /var/lib/ntfy/user.db
      NTFY_VISITOR_REQUEST_LIMIT_BURST: "100000"
    volumes: ["data:/var/lib/ntfy", "cache:/var/cache/ntfy"]
    healthcheck: {test: [CMD, wget, -qO-, "http://127.0.0.1/v1/health"], interval: 3s, retries: 3, start_period: 5s}
    x-swarmlet: {ingress: {host: ntfy.test, port: 80}}
volumes:
  data:
  cache:
