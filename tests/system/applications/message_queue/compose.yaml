# A queue, a database and a worker whose code is mounted, as Compose users write it. No service sets `hostname`.
x-app: &app
  image: python:3
  working_dir: /app
  volumes: [./src:/app]
  environment:
    RELEASE: ${RELEASE}
    PYTHONDONTWRITEBYTECODE: "1"

services:
  worker:
    <<: *app
    command: python3 -m celery --app orders worker --pool solo --without-mingle --without-gossip --loglevel info
    depends_on:
      migrate: {condition: service_completed_successfully}
      queue: {condition: service_healthy}

  migrate:
    <<: *app
    command: python3 orders.py migrate
    depends_on:
      db: {condition: service_healthy}

  db:
    image: postgres:17
    environment: {POSTGRES_USER: orders, POSTGRES_PASSWORD: sesame}
    volumes: [db:/var/lib/postgresql/data]
    healthcheck:
      test: [CMD-SHELL, pg_isready -h localhost -U orders]
      interval: 5s
      start_period: 2m

  queue:
    image: rabbitmq:4-alpine
    environment:
      RABBITMQ_DEFAULT_USER: orders
      RABBITMQ_DEFAULT_PASS: sesame
      RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS: +S 1 +sbwt none
    volumes: [queue:/var/lib/rabbitmq]
    healthcheck:
      test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/5672"]
      interval: 5s
      start_period: 2m

volumes:
  db:
  queue:
