# What a project's directory has or lacks. The test gives the key to another user, and runs Compose without `--build`.
x-probe: &probe
  image: parity/probe:1
  entrypoint: [program]

services:
  renders-template:
    <<: *probe
    environment: {FIRST: "sed s/PORT/80/ /etc/app/conf.d/site.template >/etc/app/conf.d/site.conf"}
    volumes: ["./conf.d:/etc/app/conf.d"]
    command: [tree /etc/app/conf.d]
  missing-directory:
    <<: *probe
    volumes: ["./missing:/seeded:ro"]
    command: [ls /seeded, writable /seeded]
  private-key:
    <<: *probe
    secrets: [key]
    command: [owner /run/secrets/key]
  without-sources: {<<: *probe, image: "parity/published:1", build: ./absent, command: [var VERSION]}
  prefers-pull: {<<: *probe, image: "parity/published:2", build: ./app, pull_policy: always, command: [var VERSION]}
  unpublished: {<<: *probe, image: "parity/unpublished:1", build: ./app, pull_policy: missing, command: [var VERSION]}

secrets:
  key: {file: ./server.key}
