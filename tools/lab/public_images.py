"""Stand-ins for public images, built from Debian packages so that no registry is needed.

All share one root file system. They reproduce the entry points, environment variables and paths that the test and
benchmark applications use. They are built once into a Podman storage directory that a lab's hosts share.
"""

import shutil
import subprocess
from pathlib import Path
from textwrap import dedent

from lab import distribution
from lab.workspace import run

RELEASE = "trixie"
ENTRY_POINTS = Path(__file__).parent / "entry_points"
PACKAGES = (
    *("busybox", "curl", "etcd-client", "etcd-server", "gunicorn", "haproxy", "mariadb-client-core"),
    *("mariadb-server-core", "nginx", "patroni", "php-cli", "php-mysql", "php-xml", "postgresql-17"),
    *("prometheus-alertmanager", "prometheus-node-exporter", "python3-celery", "python3-django", "python3-etcd"),
    *("python3-flask", "python3-psycopg2", "python3-redis", "rabbitmq-server", "redis-server"),
    *("libnss-wrapper", "postgresql-17-cron"),
)
UNPACKED = ("mariadb-client", "prometheus", "wordpress")
"""Packages unpacked without their dependencies, which only browsers and Perl scripts need."""
NOT_INSTALLED = (
    *("/usr/share/doc/*", "/usr/share/locale/*", "/usr/share/man/*", "/usr/lib/*/libLLVM*"),
    *("/usr/lib/postgresql/*/lib/bitcode/*", "/usr/lib/postgresql/*/lib/llvmjit*"),
)
INSTALL = f"""
printf 'path-exclude=%s\\n' {" ".join(f"'{path}'" for path in NOT_INSTALLED)} >/etc/dpkg/dpkg.cfg.d/not-installed
printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d
chmod +x /usr/sbin/policy-rc.d
mkdir -p /etc/postgresql-common
echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.conf
export DEBIAN_FRONTEND=noninteractive
apt-get update -qq
apt-get install -y -qq --no-install-recommends -o Dpkg::Options::=--force-confold \
  -o Dpkg::Options::=--force-unsafe-io {" ".join(PACKAGES)}
cd /tmp
apt-get download -qq {" ".join(UNPACKED)}
for package in *.deb; do dpkg-deb --extract "$package" /; done
rm -r /tmp/*.deb /var/cache/apt /var/lib/apt/lists

useradd --system mysql
rm /etc/nginx/sites-enabled/default
ln -sf /dev/stdout /var/log/nginx/access.log
ln -sf /dev/stderr /var/log/nginx/error.log
rm -rf /var/www/html
mv /usr/share/wordpress /var/www/html
mv /usr/local/bin/wp-config.php /var/www/html
ln -s /usr/bin/busybox /usr/local/bin/wget
ln -s /usr/bin/prometheus-alertmanager /usr/local/bin/alertmanager
ln -s /usr/bin/prometheus-node-exporter /usr/local/bin/node_exporter
install -d /data
install -d -o mysql /var/lib/mysql
install -d -o nobody /prometheus /alertmanager
install -d -o postgres -m 700 /var/lib/postgresql/data
"""
PROGRAMS = "/usr/lib/postgresql/17/bin:/usr/lib/rabbitmq/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
MARIADB = """
        ENV MARIADB_VERSION=11
        VOLUME /var/lib/mysql
        ENTRYPOINT ["start-mariadb"]
        CMD ["mariadbd"]"""
POSTGRES = """
        ENV PGDATA=/var/lib/postgresql/data PG_MAJOR=17 PG_VERSION=17
        VOLUME /var/lib/postgresql/data
        STOPSIGNAL SIGINT
        ENTRYPOINT ["start-postgres"]
        CMD ["postgres"]"""

IMAGES = {
    "docker.io/library/haproxy:3.0-alpine": """
        USER haproxy
        CMD ["haproxy", "-W", "-db", "-f", "/usr/local/etc/haproxy/haproxy.cfg"]""",
    "docker.io/library/mariadb:11": MARIADB,
    "docker.io/library/nginx:alpine": """
        CMD ["nginx", "-g", "daemon off;"]""",
    "docker.io/library/postgres:17": POSTGRES,
    "docker.io/library/python:3": """
        CMD ["python3"]""",
    "docker.io/library/rabbitmq:4-alpine": """
        ENV HOME=/var/lib/rabbitmq RABBITMQ_LOGS=-
        VOLUME /var/lib/rabbitmq
        ENTRYPOINT ["setpriv", "--reuid=rabbitmq", "--regid=rabbitmq", "--init-groups"]
        CMD ["rabbitmq-server"]""",
    "docker.io/library/redis:7-alpine": """
        ENV REDIS_VERSION=7
        VOLUME /data
        WORKDIR /data
        ENTRYPOINT ["start-redis"]
        CMD ["redis-server"]""",
    "docker.io/library/wordpress:latest": """
        ENV PHP_CLI_SERVER_WORKERS=4
        VOLUME /var/www/html
        WORKDIR /var/www/html
        STOPSIGNAL SIGINT
        CMD ["php", "-S", "0.0.0.0:80"]""",
    "docker.io/prom/alertmanager:latest": """
        USER nobody
        VOLUME /alertmanager
        WORKDIR /alertmanager
        ENTRYPOINT ["alertmanager"]
        CMD ["--config.file=/etc/alertmanager/alertmanager.yml", "--storage.path=/alertmanager"]""",
    "docker.io/prom/node-exporter:latest": """
        USER nobody
        ENTRYPOINT ["node_exporter"]""",
    "docker.io/prom/prometheus:latest": """
        USER nobody
        VOLUME /prometheus
        WORKDIR /prometheus
        ENTRYPOINT ["prometheus"]
        CMD ["--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]""",
    "quay.io/coreos/etcd:v3.5.16": """
        CMD ["etcd"]""",
    "localhost/patroni:latest": """
        USER postgres
        ENV PGDATA=/var/lib/postgresql/data
        ENTRYPOINT ["start-patroni"]""",
    # Images that are built on those of the databases.
    "docker.io/postgis/postgis:17-3.5": f"""{POSTGRES}
        COPY init-postgis.sql /docker-entrypoint-initdb.d/""",
    "docker.io/cron/postgres:17": f"""{POSTGRES}
        COPY init-cron.sh /docker-entrypoint-initdb.d/""",
    "docker.io/tuned/postgres:17": f"""{POSTGRES}
        ENTRYPOINT ["start-tuned-postgres"]
        CMD ["postgres", "-c", "config_file=/tmp/tuned.conf"]""",
    "docker.io/samples/mariadb:11": f"""{MARIADB}
        COPY init-samples.sql /docker-entrypoint-initdb.d/""",
}
"""Containerfile instructions by full image name."""
ALL_IN_ONE = "localhost/all-in-one"
STORE = "images"
STEP_TIMEOUT_S = 3600.0
"""Generous: importing a gigabyte takes many minutes on a busy machine."""


def store() -> Path:
    """Return the storage directory. Raises `CantBeHad`."""
    files = (entry.read_text() for entry in sorted(ENTRY_POINTS.iterdir()))
    recipe = "\n".join((INSTALL, PROGRAMS, *IMAGES, *IMAGES.values(), *files))
    return distribution.prepared(RELEASE, "stand-in-images", recipe, _make) / STORE


def _make(root: Path) -> None:
    """Build the images, and delete everything in the root except their storage directory."""
    shutil.copytree(ENTRY_POINTS, root / "usr/local/bin", dirs_exist_ok=True)
    subprocess.run([*distribution.enter(root), "bash", "-exc", INSTALL], stdin=subprocess.DEVNULL, check=True)
    for program in ("mysqld", "postgresql"):
        sockets = root / "run" / program
        sockets.mkdir()
        sockets.chmod(0o1777)

    podman = f"unshare --mount podman --root {root}/{STORE} --runroot {root}/run/podman --tmpdir {root}/run/libpod"
    everything = f"tar --create --one-file-system --exclude=./{STORE} --directory {root} ."
    programs = f"--change ENV=PATH={PROGRAMS}"
    run("bash", "-ec", f"{everything} | {podman} import {programs} - {ALL_IN_ONE}", timeout_s=STEP_TIMEOUT_S)
    for name, what in IMAGES.items():
        file = root / "Containerfile"
        file.write_text(f"FROM {ALL_IN_ONE}\n{dedent(what)}\n")
        options = ("--pull=never", "--layers=false", f"--tag={name}", f"--file={file}")
        run(*podman.split(), "build", *options, str(ENTRY_POINTS), timeout_s=STEP_TIMEOUT_S)
    others = ("-mindepth", "1", "-maxdepth", "1", "!", "-name", STORE)
    run("find", str(root), *others, "-exec", "rm", "-r", "{}", "+", timeout_s=STEP_TIMEOUT_S)
