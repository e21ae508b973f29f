# Two databases, one of which follows the other. Who leads is agreed in etcd, and a proxy leads there.
x-etcd: &etcd
  image: quay.io/coreos/etcd:v3.5.16
  command: [etcd]
  healthcheck:
    test: [CMD, etcdctl, endpoint, health]
    interval: 10s
    start_period: 30s
x-etcd-environment: &etcd-environment
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380
  ETCD_INITIAL_CLUSTER_TOKEN: postgres
x-db: &db
  image: patroni
  depends_on: [etcd1, etcd2, etcd3]
  command: patroni /etc/patroni.yml
  configs:
    - {source: patroni, target: /etc/patroni.yml}

services:
  etcd1:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd1
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd1:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd1:2379
  etcd2:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd2
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd2:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd2:2379
  etcd3:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd3
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd3:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd3:2379

  db1:
    <<: *db
    hostname: db1
    volumes: [db1:/var/lib/postgresql/data]
  db2:
    <<: *db
    hostname: db2
    volumes: [db2:/var/lib/postgresql/data]

  proxy:
    image: haproxy:3.0-alpine
    depends_on: [db1, db2]
    ports: ["5432:5432"]
    configs:
      - {source: proxy, target: /usr/local/etc/haproxy/haproxy.cfg}

volumes:
  db1:
  db2:

configs:
  patroni:
    content: |
      scope: postgres
      etcd3: {hosts: ["etcd1:2379", "etcd2:2379", "etcd3:2379"]}
      bootstrap:
        dcs: {ttl: 20, loop_wait: 2, retry_timeout: 5}
        initdb: [encoding: UTF8, no-sync]
      postgresql:
        authentication:
          superuser: {username: postgres, password: elephant}
          replication: {username: replicator, password: elephant}
        pg_hba: [local all all trust, host all all all md5, host replication replicator all md5]
  proxy:
    content: |
      defaults
        mode tcp
        timeout connect 4s
        timeout client 30m
        timeout server 30m
      listen primary
        bind *:5432
        option httpchk GET /primary
        default-server inter 1s fall 2 rise 1 on-marked-down shutdown-sessions
        server db1 db1:5432 check port 8008
        server db2 db2:5432 check port 8008
