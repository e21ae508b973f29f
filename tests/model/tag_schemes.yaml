# Excerpts of real repositories' tags, with the expected updates.
# Written without knowledge of the implementation.
postgres:
  tags: ["9.6", "9.6.24", "15", "15.8", "15-alpine", "16", "16-alpine", "16.3", "16.4", "16.10", "16.3-alpine3.19",
         "16.4-alpine3.19", "16.4-alpine3.20", "17", "17.6", "17-alpine", "17-bookworm", "17.2-alpine3.19",
         "17.6-alpine3.22", "17rc1", "18beta1", "18beta1-alpine", "18rc1", "latest"]
  cases:
    "16-alpine": {major: "17-alpine"}
    "16.3-alpine3.19": {major: "17.2-alpine3.19", minor: "16.4-alpine3.19"}
    "17rc1": {}
mysql:
  tags: ["5.7", "5.7.44", "8", "8.0", "8.0.36", "8.0.40", "8.0.36-debian", "8.0.40-debian", "8.0.40-oraclelinux9",
         "8.3.0", "8.4", "8.4.3", "8.4.3-oracle", "9", "9.0.1", "9.1", "9.1.0", "lts", "innovation", "latest"]
  cases:
    "8.0.36": {major: "9.1.0", minor: "8.4.3", patch: "8.0.40"}
    "8.0.36-debian": {patch: "8.0.40-debian"}
    "5.7": {major: "9.1"}
mariadb:
  tags: ["10", "10.6", "10.6.20", "10.9.8", "10.11", "10.11.10", "10.11.10-jammy", "11", "11.4", "11.4.4",
         "11.4.4-noble", "11.4.4-ubi9", "11.6", "11.6.1-rc", "11.6.2", "11.6.2-noble", "11.7-rc", "11.7.1-rc",
         "11.7.1-noble-rc", "lts"]
  cases:
    "10.6": {major: "11.6", minor: "10.11"}
    "11.4.4-noble": {minor: "11.6.2-noble"}
    "11.6.1-rc": {}
redis:
  tags: ["6", "6.0.9", "6.0.9-32bit", "32bit", "6.2.14", "6.2.14-alpine", "6.2.16-alpine", "7", "7-alpine",
         "7.2.4-alpine", "7.2.6-alpine", "7.4-rc2-alpine", "7.4.1", "7.4.1-alpine", "7.4.1-alpine3.20", "8.0-M02",
         "8.0-M02-alpine", "latest"]
  cases:
    "6.2.14-alpine": {major: "7.4.1-alpine", patch: "6.2.16-alpine"}
    "7-alpine": {}
    "8.0-M02": {}
nginx:
  tags: ["1", "1.9", "1.9.15", "1.25.3", "1.25.5", "1.25.3-alpine", "1.25.5-alpine", "1.25.3-alpine-slim",
         "1.25.5-alpine-slim", "1.26", "1.26.2-alpine-slim", "1.27", "1.27.3", "1.27.3-alpine", "1.27.3-alpine-perl",
         "1.27.3-otel", "stable-alpine", "mainline"]
  cases:
    "1.25.3-alpine": {minor: "1.27.3-alpine", patch: "1.25.5-alpine"}
    "1.9": {minor: "1.27"}
    "stable-alpine": {}
node:
  tags: ["0.12", "18", "18-alpine3.18", "19", "19-alpine3.18", "20", "20-alpine3.18", "20.9.0-slim", "20.11.0-slim",
         "20.11.1-slim", "20.18.1-slim", "21", "21-alpine3.18", "21.7.3-slim", "22", "22-alpine3.18", "22.12.0-slim",
         "23", "23-alpine3.20", "23.4.0-slim", "23.4.0-bookworm-slim", "iron", "lts-alpine"]
  cases:
    "18-alpine3.18": {major: "22-alpine3.18"}
    "20.11.0-slim": {major: "23.4.0-slim", minor: "20.18.1-slim", patch: "20.11.1-slim"}
    "iron": {}
python:
  tags: ["2.7.18", "3", "3.9-slim", "3.10-slim", "3.11-slim-buster", "3.9-slim-buster", "3.12-slim", "3.12.4", "3.12.8",
         "3.13-slim", "3.13-slim-bookworm", "3.13.0rc2", "3.13.1", "3.13.1-windowsservercore-1809", "3.14-rc-slim",
         "3.14.0a2", "3.14.0a2-slim"]
  cases:
    "3.9-slim": {minor: "3.13-slim"}
    "3.12.4": {minor: "3.13.1", patch: "3.12.8"}
    "3.13.0rc2": {}
debian:
  tags: ["11", "11.11", "11-slim", "12", "12.5", "12.8", "12-slim", "bullseye", "bullseye-20241202", "bookworm",
         "bookworm-slim", "bookworm-20240612", "bookworm-20240612-slim", "bookworm-20241111-slim", "bookworm-20241202",
         "bookworm-20241202-slim", "trixie-20241202", "sid-20241202", "rc-buggy-20241202"]
  cases:
    "bookworm-20240612": {major: "bookworm-20241202"}
    "bookworm-20240612-slim": {major: "bookworm-20241202-slim"}
    "bookworm": {}
ubuntu:
  tags: ["12.04.5", "14.04.4", "20.04", "20.10", "21.04", "21.10", "22.04", "22.10", "23.04", "23.10", "24.04", "24.10",
         "jammy", "jammy-20240530", "jammy-20240911.1", "noble", "noble-20240605", "noble-20241015",
         "oracular-20241120", "rolling", "devel"]
  cases:
    "22.04": {major: "24.10", minor: "22.10"}
    "noble-20240605": {major: "noble-20241015"}
    "jammy-20240530": {major: "jammy-20240911.1"}
alpine:
  tags: ["2.7", "3", "3.9", "3.9.6", "3.16", "3.16.2", "3.16.9", "3.19", "3.19.1", "3.20", "3.20.3", "3.21", "3.21.0",
         "20220715", "20240606", "20240923", "edge", "latest"]
  cases:
    "3.16.2": {minor: "3.21.0", patch: "3.16.9"}
    "3": {}
    "20220715": {major: "20240923"}
mongo:
  tags: ["4.4", "4.4.18", "4.4.29", "5.0", "5.0.30", "6.0", "6.0.19", "6.0-jammy", "7.0", "7.0.15", "7.0-jammy",
         "7.0.15-windowsservercore-ltsc2022", "8.0", "8.0.0-rc20", "8.0.4", "8.0-noble", "8.0.4-nanoserver-1809"]
  cases:
    "4.4.18": {major: "8.0.4", patch: "4.4.29"}
    "6.0-jammy": {major: "7.0-jammy"}
nextcloud:
  tags: ["27-apache", "27.1.11-fpm-alpine", "28", "28-apache", "28.0.4-fpm-alpine", "28.0.14-fpm-alpine", "29",
         "29-apache", "29.0.10-fpm-alpine", "30", "30-apache", "30-fpm", "30.0.4-fpm", "30.0.4-fpm-alpine",
         "stable-apache", "production"]
  cases:
    "27-apache": {major: "30-apache"}
    "28.0.4-fpm-alpine": {major: "30.0.4-fpm-alpine", patch: "28.0.14-fpm-alpine"}
wordpress:
  tags: ["6.4.2-php8.2-apache", "6.4.3-php8.2-apache", "6.4.3-php8.3-apache", "6.6.2", "6.7.1", "6.7.1-php8.2-apache",
         "6.7.1-php8.2-fpm", "6.7.1-php8.3-apache", "beta-6.7-RC1-php8.2-apache", "cli-2.10.0", "cli-2.11.0",
         "cli-2.11.0-php8.2", "php8.2-apache", "php8.3-apache", "latest"]
  cases:
    "6.4.2-php8.2-apache": {minor: "6.7.1-php8.2-apache", patch: "6.4.3-php8.2-apache"}
    "cli-2.10.0": {minor: "cli-2.11.0"}
traefik:
  tags: ["v1.7.34", "v1.7.34-alpine", "v2.10", "2.10", "v2.10.4", "v2.10.7", "v2.11", "2.11", "v2.11.16", "2.11.16",
         "v3.0.0-beta5", "v3.2", "3.2", "v3.2.3", "3.2.3", "v3.3", "3.3", "v3.3.0-rc1", "3.3.0-rc1", "mimolette",
         "latest"]
  cases:
    "v2.10.4": {major: "v3.2.3", minor: "v2.11.16", patch: "v2.10.7"}
    "2.11.16": {major: "3.2.3"}
    "mimolette": {}
caddy:
  tags: ["2", "2-alpine", "2-builder", "2.7.5-alpine", "2.7.6", "2.7.6-alpine", "2.7.6-builder", "2.8.0-rc.1-alpine",
         "2.8.4", "2.8.4-alpine", "2.8.4-builder", "2.8.4-builder-alpine", "2.9.0-beta.3", "2.9.0-beta.3-alpine",
         "2.9.0-beta.3-builder"]
  cases:
    "2.7.5-alpine": {minor: "2.8.4-alpine", patch: "2.7.6-alpine"}
    "2.7.6-builder": {minor: "2.8.4-builder"}
    "2-alpine": {}
eclipse-temurin:
  tags: ["8u422-b05-jre", "8u432-b06-jre", "11.0.25_9-jre", "17-jre", "17.0.9_9-jre", "17.0.13_11-jre", "21-jre",
         "21.0.3_9-jre", "21.0.4_7-jre", "21.0.5_11-jre", "21.0.5_11-jdk", "21.0.5_11-jre-alpine", "22-jre",
         "22.0.2_9-jre", "23-jre", "23_37-jre", "23.0.1_11-jre"]
  cases:
    "17-jre": {major: "23-jre"}
    "21.0.3_9-jre": {major: "23.0.1_11-jre", patch: "21.0.5_11-jre"}
rabbitmq:
  tags: ["3-management", "3.12-management", "3.12.14-management", "3.13-management", "3.13.7-management",
         "3.13.7-management-alpine", "4-management", "4.0-management", "4.0.0-rc.1-management", "4.0.5",
         "4.0.5-management", "4.1-rc-management", "4.1.0-beta.3-management"]
  cases:
    "3.12-management": {major: "4.0-management", minor: "3.13-management"}
    "4.0.5-management": {}
grafana/grafana:
  tags: ["9.5.21", "10.4.2", "10.4.14", "10.4.2-ubuntu", "10.4.14-ubuntu", "11.0.0-preview", "11.2.2",
         "11.2.2-security-01", "11.3.2", "11.4.0", "11.4.0-ubuntu", "main", "main-ubuntu", "latest"]
  cases:
    "10.4.2": {major: "11.4.0", patch: "10.4.14"}
    "10.4.2-ubuntu": {major: "11.4.0-ubuntu", patch: "10.4.14-ubuntu"}
    "11.0.0-preview": {}
prom/prometheus:
  tags: ["0.15.1", "v1.8.2", "v2.9.2", "v2.45.0", "v2.45.6", "v2.53.3", "v2.55.0-rc.0", "v2.55.1", "v3.0.0-beta.0",
         "v3.0.0", "v3.0.1", "v3.1.0-rc.0", "main", "latest"]
  cases:
    "v2.45.0": {major: "v3.0.1", minor: "v2.55.1", patch: "v2.45.6"}
    "v3.0.1": {}
    "v3.0.0-beta.0": {}
gitea/gitea:
  tags: ["1", "1-rootless", "1.21", "1.21.4-rootless", "1.21.11", "1.21.11-rootless", "1.22", "1.22-nightly",
         "1.22.0-rc1-rootless", "1.22.6", "1.22.6-rootless", "1.23.0-rc0", "1.23.0-rc0-rootless", "1.16.9-linux-amd64",
         "nightly", "latest"]
  cases:
    "1.21.4-rootless": {minor: "1.22.6-rootless", patch: "1.21.11-rootless"}
    "1.21": {minor: "1.22"}
gitlab/gitlab-ce:
  tags: ["8.17.8-ce.0", "9.0.0-rc1.ce.0", "15.11.13-ce.0", "16.9.1-ce.0", "16.9.11-ce.0", "16.11.10-ce.0",
         "17.0.0-ce.0", "17.5.4-ce.0", "17.6.2-ce.0", "rc", "nightly", "latest"]
  cases:
    "16.9.1-ce.0": {major: "17.6.2-ce.0", minor: "16.11.10-ce.0", patch: "16.9.11-ce.0"}
    "nightly": {}
gitlab/gitlab-runner:
  tags: ["v16.11.1", "v17.5.3", "v17.6.0", "alpine-v16.11.0", "alpine-v16.11.1", "alpine-v17.6.0", "alpine3.19-v17.5.3",
         "alpine3.19-v17.6.0", "ubuntu-v17.6.0", "ubi-fips-v17.6.0", "alpine", "bleeding", "latest"]
  cases:
    "alpine-v16.11.0": {major: "alpine-v17.6.0", patch: "alpine-v16.11.1"}
    "alpine3.19-v17.5.3": {minor: "alpine3.19-v17.6.0"}
ghcr.io/home-assistant/home-assistant:
  tags: ["2023.12.4", "2024.6", "2024.6.1", "2024.6.4", "2024.9.3", "2024.12", "2024.12.0b3", "2024.12.3", "2024.12.5",
         "2025.1", "2025.1.0b5", "2025.1.4", "2025.2.0b0", "2025.2.0.dev202501150226", "stable", "beta", "rc", "dev"]
  cases:
    "2024.6.1": {major: "2025.1.4", minor: "2024.12.5", patch: "2024.6.4"}
    "2024.6": {major: "2025.1", minor: "2024.12"}
    "2024.12.0b3": {}
pihole/pihole:
  tags: ["v4.4", "v5.7", "v5.8.1", "v5.8.1-armhf-buster", "2021.09", "2022.01.1", "2022.12.1", "2023.05.2", "2023.11.0",
         "2024.03.1", "2024.03.2", "2024.07.0", "2025.02.6", "2025.03.0", "development-v6", "nightly", "latest"]
  cases:
    "2024.03.1": {major: "2025.03.0", minor: "2024.07.0", patch: "2024.03.2"}
    "2025.03.0": {}
minio/minio:
  tags: ["RELEASE.2023-12-20T01-00-02Z", "RELEASE.2024-01-16T16-07-38Z", "RELEASE.2024-05-10T01-41-38Z",
         "RELEASE.2024-05-28T17-19-04Z", "RELEASE.2024-06-13T22-53-53Z", "RELEASE.2024-06-13T22-53-53Z-cpuv1",
         "RELEASE.2024-06-13T22-53-53Z.fips", "RELEASE.2024-09-22T00-33-43Z", "RELEASE.2024-12-18T13-15-44Z",
         "RELEASE.2024-12-18T13-15-44Z-cpuv1", "latest-cicd", "edge", "latest"]
  cases:
    "RELEASE.2024-06-13T22-53-53Z": {major: "RELEASE.2024-12-18T13-15-44Z"}
    "RELEASE.2024-06-13T22-53-53Z-cpuv1": {major: "RELEASE.2024-12-18T13-15-44Z-cpuv1"}
    "RELEASE.2024-12-18T13-15-44Z": {}
linuxserver/qbittorrent:
  tags: ["4.5.5", "4.6.5", "4.6.7", "4.6.5-libtorrentv1", "4.6.7-libtorrentv1", "5.0.2", "5.1.2", "5.1.2-libtorrentv1",
         "amd64-5.1.2", "arm64v8-5.1.2", "version-5.1.2-r1", "14.3.9", "20.04.1", "libtorrentv1", "latest"]
  cases:
    "4.6.5": {major: "5.1.2", patch: "4.6.7"}
    "5.1.2": {}
    "4.6.5-libtorrentv1": {major: "5.1.2-libtorrentv1", patch: "4.6.7-libtorrentv1"}
linuxserver/sonarr:
  tags: ["3.0.10", "4.0.0-v4", "4.0.10", "4.0.14", "4.0.16", "4.0.17", "4.0.17-develop", "4.0.11.2680-ls262",
         "4.0.16.2944-ls302", "4.0.17.2952-ls305", "version-4.0.16.2944", "version-4.0.17.2952", "arm64v8-4.0.17",
         "5.14", "5.14-2.0.0.5344-ls10", "5.14-2.0.0.5344-ls13", "develop", "latest"]
  cases:
    "4.0.10": {patch: "4.0.17"}
    "4.0.11.2680-ls262": {patch: "4.0.17.2952-ls305"}
    "version-4.0.16.2944": {patch: "version-4.0.17.2952"}
linuxserver/lidarr:
  tags: ["0.8.1.2135-ls65", "1.0.2", "1.4.5", "2.0.7", "2.5.3", "2.7.1", "2.8.2", "2.9.0-nightly", "8.1.2135",
         "amd64-8.1.2135", "arm32v7-8.1.2135", "arm64v8-8.1.2135", "amd64-2.8.2", "nightly", "latest"]
  cases:
    "2.5.3": {minor: "2.8.2"}
    "1.4.5": {major: "2.8.2"}
linuxserver/heimdall:
  tags: ["2.2.2", "2.4.13", "2.5.6", "2.5.8", "2.6.1", "2.6.3", "2021.11.28", "amd64-2.6.3", "arm64v8-2.6.3",
         "version-v2.6.1", "version-v2.6.3", "development", "latest"]
  cases:
    "2.5.6": {minor: "2.6.3", patch: "2.5.8"}
    "version-v2.6.1": {patch: "version-v2.6.3"}
bitnami/postgresql:
  tags: ["15.6.0-debian-12-r7", "16", "16-debian-12", "16.0.0-debian-11-r15", "16.1.0-debian-11-r0",
         "16.1.0-debian-11-r15", "16.1.0-debian-11-r19", "16.2.0-debian-11-r1", "16.2.0-debian-12-r8",
         "16.2.0-debian-12-r18", "16.3.0-debian-12-r14", "16.4.0", "17.2.0", "17.2.0-debian-12-r5",
         "sha256-5a4293044e9b54a28af481db8ba1ce864afd487887f34b7c14e497698ea77b1f.sig", "latest"]
  cases:
    "16.1.0-debian-11-r0": {minor: "16.2.0-debian-11-r1", patch: "16.1.0-debian-11-r19"}
    "16.2.0-debian-12-r8": {major: "17.2.0-debian-12-r5", minor: "16.3.0-debian-12-r14", patch: "16.2.0-debian-12-r18"}
renovate/renovate:
  tags: ["37", "37.440", "37.440.7", "37.440.7-full", "37.440.7-slim", "38", "38.142.7", "38.142.7-full", "39",
         "39.0.0", "39.82.1", "39.82.1-full",
         "sha256-efff49102c74aec8fdd56a8405676fd16b6c02804813555c1b9306e7a0f26f50.sig", "full", "latest"]
  cases:
    "37": {major: "39"}
    "37.440.7-full": {major: "39.82.1-full"}
ghcr.io/immich-app/immich-machine-learning:
  tags: ["v1.99.0", "v1.106.3-cuda", "v1.106.4", "v1.106.4-cuda", "v1.106.4-openvino", "v1.132.3", "v1.144.1",
         "v1.144.1-cuda", "v1.144.1-armnn", "v2", "v2.0.1", "v2.0.1-cuda", "v2.0.1-rocm", "pr-12345", "main-cuda",
         "release", "release-cuda"]
  cases:
    "v1.99.0": {major: "v2.0.1", minor: "v1.144.1"}
    "v1.106.3-cuda": {major: "v2.0.1-cuda", minor: "v1.144.1-cuda", patch: "v1.106.4-cuda"}
    "release": {}
vaultwarden/server:
  tags: ["1.29.2", "1.30.1", "1.30.5", "1.30.1-alpine", "1.30.5-alpine", "1.31.0", "1.32.7", "1.32.7-alpine", "alpine",
         "testing", "testing-alpine", "latest-alpine", "latest"]
  cases:
    "1.30.1-alpine": {minor: "1.32.7-alpine", patch: "1.30.5-alpine"}
    "latest": {}
jellyfin/jellyfin:
  tags: ["10", "10.8.10", "10.8.13", "10.8.13-1", "10.8.13-amd64", "10.8.0-beta3", "10.9", "10.9.11", "10.10",
         "10.10.3", "10.10.7", "10.10.3.20241119-033854", "10.11.0-rc2", "2024120905", "2024120905-amd64",
         "20230912.12-unstable", "unstable", "latest"]
  cases:
    "10.8.10": {minor: "10.10.7", patch: "10.8.13"}
    "10": {}
    "10.9": {minor: "10.10"}
plexinc/pms-docker:
  tags: ["1.13.0.5023-31d3c0c65", "1.32.8.7639-fb6452ebf", "1.40.1.8227-c0dd5a73e", "1.40.2.8395-c67dce28e",
         "1.40.5.8921-836b34c27", "1.41.3.9314-a0bfb8370", "1.42.1.10060-4e8b05daf", "1.43.3.10861-07dfddaeb",
         "plexpass", "beta", "public", "latest"]
  cases:
    "1.40.2.8395-c67dce28e": {minor: "1.43.3.10861-07dfddaeb", patch: "1.40.5.8921-836b34c27"}
    "plexpass": {}
n8nio/n8n:
  tags: ["0.236.3", "0.237.0", "0.236.3-debian", "1.0.5", "1.9.3", "1.64.0", "1.64.3", "1.99.1", "1.100.1",
         "1.100.1-amd64", "1.100.1-arm64", "next", "nightly", "latest"]
  cases:
    "1.64.0": {minor: "1.100.1", patch: "1.64.3"}
    "0.236.3": {major: "1.100.1", minor: "0.237.0"}
quay.io/keycloak/keycloak:
  tags: ["19.0.3", "19.0.3-legacy", "24.0", "24.0.1", "24.0.5", "24.0.5-0", "25.0", "25.0.6", "25.0.6-0", "26.0",
         "26.0.5-0", "26.0.7", "26.0.7-0", "legacy", "nightly", "latest"]
  cases:
    "24.0.1": {major: "26.0.7", patch: "24.0.5"}
    "24.0": {major: "26.0"}
    "26.0.5-0": {patch: "26.0.7-0"}
timescale/timescaledb:
  tags: ["2.11.2-pg12", "2.14.0-pg16", "2.14.2-pg15", "2.14.2-pg16", "2.14.2-pg16-oss", "2.15.3-pg13", "2.17.2-pg15",
         "2.17.2-pg16", "2.17.2-pg16-oss", "2.17.2-pg16-bitnami", "2.17.2-pg17", "latest-pg16", "latest-pg17"]
  cases:
    "2.14.0-pg16": {minor: "2.17.2-pg16", patch: "2.14.2-pg16"}
    "2.17.2-pg16": {}
    "latest-pg16": {}
pgvector/pgvector:
  tags: ["pg15", "pg16", "pg17", "0.6.2-pg16", "0.7.0-pg15", "0.7.0-pg16", "0.7.4-pg16", "0.7.4-pg17", "0.8.0-pg16",
         "0.8.0-pg17", "0.8.1-pg16-trixie", "0.8.1-pg18"]
  cases:
    "0.7.0-pg16": {minor: "0.8.0-pg16", patch: "0.7.4-pg16"}
    "0.8.0-pg17": {}
postgis/postgis:
  tags: ["14-3.3", "15-3.3", "15-3.4", "15-3.4-alpine", "16-3.4", "16-3.4-alpine", "16-3.5", "16-master",
         "17beta3-master", "17-3.4", "17-3.4-alpine", "17-3.5", "17-3.5-alpine", "17-master", "latest"]
  cases:
    "15-3.4-alpine": {major: "17-3.4-alpine"}
    "17-3.5": {}
searxng/searxng:
  tags: ["2024.12.23-e69b36cc0", "2026.2.6-b5bb27f23", "2026.5.31-7159b8aed", "2026.6.29-0e990f78a",
         "2026.7.9-8456831a0", "2026.8.17-374939b88", "2026.9.29-4e2c1ea7f", "2023.6.16-71b6ff07",
         "2024.5.31-18fb701be", "2025.1.6-6dab7fe78", "2026.11.26-b5605b8f2", "latest"]
  cases:
    "2024.12.23-e69b36cc0": {major: "2026.11.26-b5605b8f2"}
    "2026.8.17-374939b88": {minor: "2026.11.26-b5605b8f2"}
mcr.microsoft.com/mssql/server:
  tags: ["2017-latest", "2017-CU31-ubuntu-18.04", "2019-latest", "2019-GA-ubuntu-16.04", "2019-CU27-ubuntu-20.04",
         "2022-latest", "2022-RTM-ubuntu-20.04", "2022-CU12-ubuntu-22.04", "2022-CU14-ubuntu-22.04",
         "2022-CU16-ubuntu-22.04", "2022-preview-ubuntu-22.04", "latest"]
  cases:
    "2019-latest": {major: "2022-latest"}
    "2022-CU16-ubuntu-22.04": {}
rancher/k3s:
  tags: ["v1.28.5-k3s1", "v1.28.15-k3s1", "v1.29.0-k3s1", "v1.30.2-k3s1", "v1.30.2-k3s2", "v1.30.2-rc1-k3s1",
         "v1.31.4-k3s1", "v1.31.4-k3s1-amd64", "v1.31.4-k3s1-arm64", "v1.32.0-rc1-k3s1", "v0.10.2", "latest"]
  cases:
    "v1.28.5-k3s1": {minor: "v1.31.4-k3s1", patch: "v1.28.15-k3s1"}
    "v1.30.2-rc1-k3s1": {}
grafana/loki:
  tags: ["2.8.2", "2.9.2", "2.9.10", "2.9.10-amd64", "3.0.0", "3.3.2", "3.3.2-amd64", "3.3.2-arm64", "main-4e1e3d1",
         "k190-8e2a4b2", "master-c7d2e2f", "main", "latest"]
  cases:
    "2.9.2": {major: "3.3.2", patch: "2.9.10"}
    "2.9.10-amd64": {major: "3.3.2-amd64"}
    "main-4e1e3d1": {}
