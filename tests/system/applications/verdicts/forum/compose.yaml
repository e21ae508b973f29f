services:
  web:
    image: python:3
    command: python3 /app.py migrate serve
    configs: [{source: app, target: /app.py}]
    environment: {ENGINE: mariadb, RELEASE: "${RELEASE}", MYSQL_HOST: db, MYSQL_PWD: sesame-123}
    restart: unless-stopped
    healthcheck: {test: "wget -qO- 127.0.0.1:8000/health", interval: 30s, start_period: 5m, start_interval: 1s}
    x-swarmlet: {ingress: {host: forum.test, port: 8000}}
    depends_on: {db: {condition: service_healthy}}
  db:
    image: mariadb:11
    command: --innodb-log-file-size=16M
    restart: unless-stopped
    environment:
      MARIADB_ROOT_PASSWORD: sesame-456
      MARIADB_DATABASE: forum
      MARIADB_USER: forum
      MARIADB_PASSWORD: sesame-123
    volumes: ["data:/var/lib/mysql"]
    healthcheck: {test: healthcheck.sh --connect, interval: 30s, start_period: 5m, start_interval: 1s}
configs:
  app: {file: ../app.py}
volumes:
  data:
