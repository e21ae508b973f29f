# What a process gets: its command, environment, identity, privileges, namespaces and limits.
x-probe: &probe
  image: parity/probe:1
  entrypoint: [program]

services:
  image-defaults:
    image: parity/configured:1
  image-command:
    image: parity/configured:1
    command: "'var OVERRIDDEN' 'soon ls /tmp/checked' 'keeps_host_name /declared/host'"
    environment: {OVERRIDDEN: file}
  image-entrypoint:
    image: parity/configured:1
    entrypoint: program
    healthcheck: {disable: true}
    environment: {THEN: "sleep 86400"}
  image-cleared:
    image: parity/configured:1
    entrypoint: []
    command: [program, "sleep 3; ls /tmp"]
    healthcheck: {test: [NONE]}
  environment:
    <<: *probe
    command: ["var A B C RAW EMPTY FROM_SHELL MISSING LINES", "can test $$HOSTNAME = $$(hostname)", pwd, "owner ."]
    working_dir: /created/here
    env_file: [first.env, {path: raw.env, format: raw}, {path: missing.env, required: false}]
    environment: {C: "$RELEASE $$", EMPTY: "", FROM_SHELL: null, MISSING: null, LINES: "a\nb"}
  extended:
    extends: {file: base.yaml, service: base}
    environment: {B: own}
  optional:
    <<: *probe
    profiles: [debug]
  user-number:
    <<: *probe
    user: "4711"
    command: [id, var HOME, can whoami, status CapEff]
  user-and-group:
    <<: *probe
    user: "1000:63"
    group_add: [audio, "4712"]
    command: [id -u, id -g, "id -G | tr ' ' '\n' | sort -u", var HOME]
  user-name:
    <<: *probe
    user: app
    command: [id, status CapEff, capabilities, /opt/setuid/su root -c 'id -u' </dev/null]
  user-with-capability:
    <<: *probe
    user: app
    cap_add: [NET_ADMIN]
    command: [capabilities]
  no-new-privileges:
    <<: *probe
    user: app
    security_opt: [no-new-privileges]
    command: [status NoNewPrivs, /opt/setcap/busybox grep CapEff /proc/self/status]
  capabilities:
    <<: *probe
    cap_add: [NET_RAW, SYS_PTRACE]
    cap_drop: [CHOWN]
    command: [capabilities, has_net_raw, can /opt/ping/busybox ping -c 1 127.0.0.1, can mknod /dev/made c 1 3]
  no-capabilities:
    <<: *probe
    cap_drop: [ALL]
    cap_add: [NET_BIND_SERVICE]
    command: [capabilities, has_net_raw]
  confined:
    <<: *probe
    command: [ls /dev, can unshare -U true, writable /proc/sys/kernel/domainname, flags /sys, "wc -c </proc/keys", status SigIgn]
  unconfined:
    <<: *probe
    security_opt: [seccomp=unconfined]
    command: [status Seccomp]
  host-namespaces:
    <<: *probe
    pid: host
    ipc: host
    uts: host
    cgroup: host
    userns_mode: host
    command: [hostname, "for kind in pid ipc uts cgroup user; do readlink /proc/self/ns/$$kind; done"]
  devices:
    <<: *probe
    devices: ["/dev/zero:/dev/short", {source: /dev/full, target: /dev/long, permissions: r}]
    command: ["stat -c '%t:%T %a' /dev/short /dev/long"]
  init:
    <<: *probe
    init: true
    command: [echo $$PPID]
  terminal:
    <<: *probe
    tty: true
    stdin_open: true
    command: [can test -t 0, var TERM, "readlink /proc/1/fd/0 /proc/1/fd/1"]
  limits:
    <<: *probe
    cpus: 0.5
    cpu_shares: 512
    cpuset: "0"
    mem_limit: 64m
    mem_reservation: 32m
    pids_limit: 100
    shm_size: 16m
    oom_score_adj: 500
    sysctls: {net.core.somaxconn: 777}
    command: &limits
      - cgroup cpu.cfs_quota_us cpu.max
      - cgroup memory.limit_in_bytes memory.max
      - cgroup pids.max pids.max
      - cgroup cpu.shares cpu.weight
      - status Cpus_allowed_list
      - flags /dev/shm
      - cat /proc/self/oom_score_adj
      - sysctl net.core.somaxconn
  ulimits:
    <<: *probe
    ulimits: {nofile: {soft: 1000, hard: 2000}, core: 0}
    command: [limit 'open files', limit 'core file size']
  resources:
    <<: *probe
    deploy:
      resources:
        limits: {cpus: "0.75", memory: 48m, pids: 50}
        reservations: {cpus: "0.1", memory: 16m}
    command: *limits
  unlimited:
    <<: *probe
    command: [cgroup pids.max pids.max, has_memory_limit]
  memory:
    <<: *probe
    tmpfs: [/seeded, /new, "/options:size=1m,mode=700,exec", "/owned:uid=1000,gid=1000,mode=777"]
    volumes: [{type: tmpfs, target: /long, tmpfs: {size: 2m, mode: 01770}}]
    command: [ls /seeded, owner /seeded, owner /new /options /long, owner /owned, flags /new, flags /options, flags /long]
