# Volumes, relative paths, secrets and configs.
x-probe: &probe
  image: parity/probe:1
  entrypoint: [program]

services:
  named:
    <<: *probe
    environment: {RELEASE: $RELEASE}
    volumes: ["seeded:/seeded", "new:/new", {type: volume, source: read-only, target: /declared, read_only: true}]
    command: [owner /seeded /seeded/file /new /declared, tree /declared, writable /declared, count /new/starts, flags /new]
  named-as-user:
    <<: *probe
    user: app
    volumes: ["of-user:/new"]
    command: [owner /new]
  no-copy:
    <<: *probe
    volumes: [{type: volume, source: not-copied, target: /seeded, volume: {nocopy: true}}]
    command: [ls /seeded]
  anonymous:
    <<: *probe
    environment: {RELEASE: $RELEASE}
    volumes: [/seeded]
    command: [owner /seeded, cat /seeded/file, count /seeded/starts, keeps_host_name /seeded/host]
  declared:
    image: parity/configured:1
    environment: {RELEASE: $RELEASE}
    command: [count /declared/starts]
  own-files:
    <<: *probe
    command: [count /starts]
  relative-file:
    <<: *probe
    environment: {RELEASE: $RELEASE}
    volumes: ["./settings.conf:/etc/read-only.conf:ro", "./settings.conf:/etc/writable.conf"]
    command: [cat /etc/read-only.conf, owner /etc/read-only.conf, writable /etc/read-only.conf, writable /etc/writable.conf]
  relative-code:
    <<: *probe
    environment: {RELEASE: $RELEASE, FIRST: "[ -f /code/written ] || echo $RELEASE >/code/written"}
    volumes: [{type: bind, source: ./code, target: /code, bind: {create_host_path: false}}]
    command: [tree /code, owner /code /code/edited]
  relative-data:
    <<: *probe
    user: app
    volumes: ["./prepared:/empty", "./missing:/seeded"]
    command: [owner /empty, writable /empty, ls /seeded, owner /seeded]
  host-path:
    <<: *probe
    volumes: [{type: bind, source: /usr/share/common-licenses, target: /host, read_only: true, bind: {propagation: rprivate}}]
    command: [ls /host, writable /host]
  read-only:
    <<: *probe
    read_only: true
    command: [writable /, writable /tmp, writable /run, writable /dev/shm, writable /etc/hosts]
  files:
    <<: *probe
    environment: {RELEASE: $RELEASE}
    secrets: [from-file, {source: from-variable, target: renamed, uid: "1000", gid: "50", mode: 0440}]
    configs: [from-file, script, {source: inline, target: /etc/deep/inline, uid: "1000", gid: "50", mode: 0550}]
    command:
      - tree /run/secrets
      - cat /from-file /etc/deep/inline
      - owner /run/secrets /run/secrets/renamed /etc/deep/inline
      - owner /from-file
      - can /script
      - writable /run/secrets/from-file

volumes: {seeded: {}, new: {}, read-only: {}, of-user: {}, not-copied: {}}
secrets:
  from-file: {file: ./settings.conf}
  from-variable: {environment: TOKEN}
configs:
  from-file: {file: ./settings.conf}
  script: {file: ./script.sh}
  inline: {content: "release $RELEASE"}
