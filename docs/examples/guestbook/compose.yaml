# A guestbook: a Python application built from ./app, its data in PostgreSQL, and nginx in front.
#
#   export DB_PASSWORD=...          # choose one; or put it in a file .env beside this one
#   swarmlet deploy guestbook       # in this directory
#   curl -d name=Ada http://NODE:8080/
#
# Then edit app/app.py and deploy again. Only the changed layer is pushed, and no request fails.

services:
  proxy:
    image: docker.io/library/nginx:alpine
    depends_on: [app]
    ports: ["8080:80"]
    volumes:
      # Read on your machine and sent with the deploy: the nodes need no copy.
      - ./nginx.conf:/etc/nginx/conf.d/default.conf:ro
    deploy:
      replicas: 2

  app:
    # Built on your machine and pushed to the cluster, as swarmlet.internal/guestbook/app.
    build: ./app
    depends_on:
      db: {condition: service_healthy}
    secrets: [db_password]
    healthcheck:
      test: curl --fail --silent http://localhost:8000/health
      interval: 5s
    deploy:
      replicas: 3
      update_config: {order: start-first, failure_action: rollback}

  db:
    image: docker.io/library/postgres:17
    environment:
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes:
      # The database runs on the node that has this volume. Draining the node moves both.
      - data:/var/lib/postgresql/data
    healthcheck:
      test: pg_isready --host localhost --username postgres
      interval: 5s

volumes:
  data:

secrets:
  db_password: {environment: DB_PASSWORD}
