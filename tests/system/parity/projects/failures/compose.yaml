# How often programs that exit are run. The second run of most succeeds, so that the counts are finite.
x-probe: &probe
  image: parity/probe:1
  entrypoint: [program]

x-fails-once: &fails-once {THEN: "[ -f /ran ] && sleep 86400 || { touch /ran; exit 1; }"}

services:
  default:
    <<: *probe
    environment: *fails-once
  never:
    <<: *probe
    restart: "no"
    environment: *fails-once
  on-failure:
    <<: *probe
    restart: on-failure
    environment: *fails-once
  always:
    <<: *probe
    restart: always
    environment: {THEN: "[ -f /ran ] && sleep 86400 || touch /ran"}
  limited:
    <<: *probe
    restart: on-failure:2
    environment: {THEN: exit 1}
  policy:
    <<: *probe
    deploy: {restart_policy: {condition: on-failure, max_attempts: 2}}
    environment: {THEN: exit 1}
  unhealthy:
    <<: *probe
    restart: always
    environment: {THEN: "[ -f /ran ] || { touch /ran; until rm /passed; do sleep 0.2; done; touch /sick; }; sleep 86400", FIRST: rm -f /sick}
    healthcheck: {test: "[ ! -f /sick ] && touch /passed", interval: 1s, retries: 1}
