# Start order, health, restarts of dependents, and stopping.
x-probe: &probe
  image: parity/probe:1
  entrypoint: [program]

services:
  slow:
    <<: *probe
    restart: always
    environment: {THEN: "sleep 6; serve; sleep 86400"}
    healthcheck: {test: [CMD, wget, -qO-, "127.0.0.1:8080"], interval: 1s, timeout: 5s, retries: 1, start_period: 1s}
  checked:
    <<: *probe
    user: app
    working_dir: /tmp
    environment: {RELEASE: $RELEASE, THEN: "sleep 2; touch /home/app/ready; serve; sleep 86400"}
    volumes: ["shared:/home/app"]
    healthcheck: {test: [CMD-SHELL, "echo $$(id -u) $$PWD $$RELEASE >/tmp/checked; wget -qO- 127.0.0.1:8080"], interval: 1s, retries: 60}
    command: [soon grep . /tmp/checked]
  after-healthy:
    <<: *probe
    depends_on: {checked: {condition: service_healthy}, absent: {condition: service_started, required: false}}
    volumes: ["shared:/home/app"]
    command: [ls /home/app]
  absent:
    <<: *probe
    profiles: [absent]
  follower:
    <<: *probe
    depends_on: {checked: {condition: service_started, restart: true}}
  other-signal:
    <<: *probe
    environment: {RELEASE: $RELEASE}
    stop_signal: SIGUSR1
  image-signal:
    image: parity/configured:1
    environment: {RELEASE: $RELEASE}
  patient:
    <<: *probe
    environment: {RELEASE: $RELEASE, LINGER: 2}
    stop_grace_period: 1m
  impatient:
    <<: *probe
    environment: {RELEASE: $RELEASE, LINGER: 8}
    stop_grace_period: 1s
  once:
    <<: *probe
    environment: {THEN: exit 0}
  once-per-release:
    <<: *probe
    restart: on-failure
    environment: {RELEASE: $RELEASE, THEN: exit 0}

volumes: {shared: {}}
