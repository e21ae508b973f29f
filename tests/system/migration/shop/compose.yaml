services:
  db:
    build: app
    command: [start-database]
    stop_signal: SIGINT
    secrets: [password]
    volumes: [data:/database]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1, -U, postgres], interval: 2s, retries: 60}
  migrate:
    build: app
    command: [sql, "create table if not exists guests (name text)"]
    secrets: [password]
    depends_on: {db: {condition: service_healthy}}
  web:
    build: app
    secrets: [password]
    volumes: [./conf:/www/conf:ro]
    ports: ["8080:8080"]
    depends_on: {migrate: {condition: service_completed_successfully}}
    stop_grace_period: 1s
    deploy: {replicas: 2}
    x-swarmlet:
      health: {http: {port: 8080, path: /conf/pages/title.txt}}
      ingress: shop.example.org
volumes:
  data:
secrets:
  password: {file: password.txt}
