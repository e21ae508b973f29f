# Names, networks, ports and the resolver.
x-probe: &probe
  image: parity/probe:1
  entrypoint: [program]

x-server: &server
  <<: *probe
  environment: {FIRST: serve}

services:
  server:
    <<: *server
    container_name: the-server
    hostname: box
    domainname: example.test
    expose: [8080]
    networks:
      default: {aliases: [alias]}
      back: {ipv4_address: 172.29.7.10}
    command: [hostname, hostname -f, sysctl kernel.domainname, resolves_itself, reach server]
  published:
    <<: *server
    ports: ["8101:8080", {name: http, target: 8080, published: "8102", host_ip: 0.0.0.0, protocol: tcp, mode: ingress}]
  client:
    <<: *probe
    links: ["server:linked"]
    extra_hosts: ["pinned=192.0.2.7", "gateway=host-gateway"]
    command:
      - reach server
      - reach the-server
      - reach box
      - reach alias
      - reach linked
      - reach server.network_default
      - reach network-published-1
      - reach gateway:8101/#
      - reach gateway:8102/#
      - grep pinned /etc/hosts
      - can ask hidden
      - can grep '^127.0.0.1.*localhost' /etc/hosts
  hidden:
    <<: *server
    networks: [back]
    command: [reach 172.29.7.10]
  resolver:
    <<: *probe
    dns: [192.0.2.53]
    dns_search: [example.test]
    dns_opt: ["timeout:1"]
    command: [grep search /etc/resolv.conf, grep -o timeout:1 /etc/resolv.conf, reach server]
  with-data:
    <<: *probe
    volumes: ["names:/www/names"]
    environment: {FIRST: "serve; hostname >/www/names/data"}
    command: [resolves_itself]
  peer:
    <<: *probe
    volumes: ["names:/names:ro"]
    command: ["reach $$(soon grep . /names/data)"]
  owner:
    <<: *server
    hostname: shared
  sidecar:
    <<: *probe
    network_mode: service:owner
    command: [reach 127.0.0.1, reach server, hostname, resolves_itself]
  host:
    <<: *probe
    network_mode: host
    command: [hostname, "ip -o link | grep -c ' eth0'"]
  host-with-data:
    <<: *probe
    network_mode: host
    volumes: [/data]
    command: [hostname]
  none:
    <<: *probe
    network_mode: none
    volumes: ["outbox:/outbox"]
    command: [can ip link show eth0]
  internal:
    <<: *probe
    networks: [internal]
    volumes: ["outbox:/outbox"]
    command: [reach courier, "can timeout 3 nc $$(cut -d/ -f3 /etc/journal | tr : ' ') -e true"]
  courier:
    <<: *probe
    networks: [default, internal]
    volumes: ["outbox:/inbox"]
    environment: {FIRST: serve, THEN: deliver}
  replicas:
    <<: *probe
    deploy: {mode: replicated, replicas: 2}
    command: [count_addresses replicas]
  scaled:
    <<: *probe
    scale: 2
    deploy: {endpoint_mode: dnsrr}
    command: [count_addresses scaled]

networks:
  back: {ipam: {config: [{subnet: 172.29.7.0/24}]}}
  internal: {internal: true}
volumes: {names: {}, outbox: {}}
