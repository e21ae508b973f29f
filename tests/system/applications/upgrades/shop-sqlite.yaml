# Django migrates in an init service. SQLite is on btrfs, and the uploads are on a plain volume beside it.
services:
  web:
    image: localhost/shop:${VERSION}
    restart: unless-stopped
    ports: ["8000:8000"]
    healthcheck: {test: "curl -fs localhost:8000/release", interval: 30s, start_period: 3m, start_interval: 2s}
    deploy: {placement: {constraints: [node.hostname==node3]}}
    environment: {SQLITE_FILE: /data/shop.db}
    volumes: ["db:/data", "uploads:/uploads"]
    depends_on: {migrate: {condition: service_completed_successfully}}
  migrate:
    image: localhost/shop:${VERSION}
    command: python3 shop.py migrate
    environment: {SQLITE_FILE: /data/shop.db}
    volumes: ["db:/data", "uploads:/uploads"]
    deploy: {placement: {constraints: [node.hostname==node3]}}
volumes:
  db: {x-swarmlet: {btrfs: true}}
  uploads:
