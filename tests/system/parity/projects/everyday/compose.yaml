# A typical application: a database, a migration, a web server with mounted files, and a set-up container.
x-probe: &probe
  image: parity/probe:1
  entrypoint: [program]

services:
  db:
    <<: *probe
    restart: unless-stopped
    command: [keeps_host_name /seeded/host, resolves_itself, owner /seeded, cat /seeded/file, count /seeded/starts]
    environment: {THEN: "sleep 1; touch /shared/db-ready; serve; sleep 86400"}
    volumes: ["data:/seeded", "shared:/shared"]
    healthcheck: {test: "wget -q -O - 127.0.0.1:8080", interval: 1s, retries: 60}
  migrate:
    <<: *probe
    restart: "no"
    command: [ls /shared/db-ready]
    environment: {RELEASE: $RELEASE, THEN: "chown 1000 /empty; touch /shared/migrated-$RELEASE"}
    volumes: ["uploads:/empty", "shared:/shared"]
    depends_on: {db: {condition: service_healthy}}
  web:
    <<: *probe
    restart: always
    user: app
    command:
      - id
      - var RELEASE FROM_FILE FROM_SHELL HOME
      - ls /shared
      - owner /empty
      - tree /etc/web
      - cat /run/secrets/token
      - /opt/setcap/busybox grep CapEff /proc/self/status
      - sysctl net.ipv4.ping_group_range
    env_file: web.env
    environment: [RELEASE, FROM_SHELL]
    secrets: [token]
    volumes: ["uploads:/empty", "shared:/shared:ro", "./web:/etc/web:ro"]
    depends_on: {migrate: {condition: service_completed_successfully}}
  plain:
    <<: *probe
    command:
      - id
      - echo $$$$
      - pwd
      - umask
      - variables
      - var HOME PATH
      - capabilities
      - has_net_raw
      - can /opt/ping/busybox true
      - status NoNewPrivs
      - status Seccomp
      - resolves_itself
      - reach db
      - owner /
      - owner /tmp /run /dev/shm /etc/hosts
      - flags /dev/shm
      - sysctl net.ipv4.ip_unprivileged_port_start
  seed:
    <<: *probe
    environment: {THEN: exit 0}

volumes: {data: {}, uploads: {}, shared: {}}
secrets:
  token: {environment: TOKEN}
