# A web application behind a proxy. The proxy does not reach the database, and the database nobody outside.
services:
  proxy:
    image: nginx:alpine
    depends_on: [app]
    ports: ["8082:80"]
    configs:
      - {source: proxy, target: /etc/nginx/conf.d/default.conf}
    networks: [front]

  app:
    image: python:3
    command: gunicorn --chdir /app --bind 0.0.0.0:8000 --workers 2 --preload guestbook:app
    depends_on:
      db: {condition: service_healthy}
      cache: {condition: service_started}
    environment:
      DATABASE: host=postgres dbname=guests user=guests
      DATABASE_PASSWORD_FILE: /run/secrets/password
      REDIS_URL: redis://cache:6379/0
    secrets: [password]
    configs:
      - {source: app, target: /app/guestbook.py}
    networks: [front, back]
    healthcheck:
      test: curl --fail --silent http://localhost:8000/health || exit 1
      interval: 10s

  db:
    image: postgres:17
    environment:
      POSTGRES_DB: guests
      POSTGRES_USER: guests
      POSTGRES_PASSWORD_FILE: /run/secrets/password
    secrets: [password]
    volumes:
      - type: volume
        source: guests
        target: /var/lib/postgresql/data
    networks:
      back: {aliases: [postgres]}
    healthcheck:
      test: [CMD-SHELL, "pg_isready --username $$POSTGRES_USER --dbname $$POSTGRES_DB"]
      interval: 10s
      timeout: 5s
      retries: 5

  cache:
    image: redis:7-alpine
    command: redis-server --appendonly yes
    volumes: [cache:/data]
    networks: [back]

volumes:
  guests:
  cache:

networks:
  front:
  back:
    internal: true

configs:
  app: {file: guestbook.py}
  proxy: {file: proxy.conf}

secrets:
  password: {file: password.txt}
