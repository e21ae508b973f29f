"""Stand-ins for `postgres:15` and `postgres:18`, from Debian 12 and conda-forge, for changes of the major version.

They have the variables, paths and checks of the public images. Their users have different ids, as those of the public
Debian and Alpine images do.
"""

import subprocess
from pathlib import Path
from textwrap import dedent

from lab import conda_tools, distribution
from lab.public_images import NOT_INSTALLED, STEP_TIMEOUT_S, STORE
from lab.workspace import run

OLD = "docker.io/library/postgres:15"
NEW = "docker.io/library/postgres:18"
BASE = "localhost/postgres-base"
ENTRY_POINT = """#!/bin/bash
set -eu
[ "${1:0:1}" != - ] || set -- postgres "$@"
[ "$1" = postgres ] || exec "$@"
mkdir -p "$PGDATA"
chmod 700 "$PGDATA"
if [ "$(id -u)" = 0 ]; then
  find "$PGDATA" ! -user postgres -exec chown postgres {} +
  exec gosu postgres "$0" "$@"
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
  if [ "$PGDATA" = "/var/lib/postgresql/$PG_MAJOR/docker" ]; then
    if [ -s /var/lib/postgresql/PG_VERSION ] || mountpoint -q /var/lib/postgresql/data; then
      echo 'Error: there appears to be PostgreSQL data in an old location' >&2
      exit 1
    fi
  fi
  initdb --username="${POSTGRES_USER:-postgres}" --pwfile=<(echo "$POSTGRES_PASSWORD")
  echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
  echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
fi
exec "$@"
"""
INSTALL = f"""
printf 'path-exclude=%s\\n' {" ".join(f"'{path}'" for path in NOT_INSTALLED)} >/etc/dpkg/dpkg.cfg.d/not-installed
mkdir -p /etc/postgresql-common
echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.conf
export DEBIAN_FRONTEND=noninteractive
apt-get update -qq
apt-get install -y -qq --no-install-recommends -o Dpkg::Options::=--force-confold gosu postgresql-15
rm -r /var/cache/apt /var/lib/apt/lists
install -d -o postgres -g postgres -m 1777 /var/lib/postgresql
"""
SYSTEM_PROGRAMS = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
COMMON = """
    ENV LANG=C.UTF-8
    STOPSIGNAL SIGINT
    ENTRYPOINT ["docker-entrypoint.sh"]
    CMD ["postgres"]"""
IMAGES = {
    OLD: f"""
    ENV PG_MAJOR=15 PGDATA=/var/lib/postgresql/data PATH=/usr/lib/postgresql/15/bin:{SYSTEM_PROGRAMS}
    VOLUME /var/lib/postgresql/data""",
    NEW: f"""
    COPY passwd /etc/passwd
    ENV PG_MAJOR=18 PGDATA=/var/lib/postgresql/18/docker PATH=/opt/postgresql/bin:{SYSTEM_PROGRAMS}
    VOLUME /var/lib/postgresql""",
}
"""Containerfile instructions by full image name."""
NEW_ACCOUNTS = "root:x:0:0::/root:/bin/sh\npostgres:x:70:70::/var/lib/postgresql:/bin/sh\n"


def store() -> Path:
    """Return the Podman storage directory with both images. Raises `CantBeHad`."""
    version = conda_tools.VERSIONS["postgresql18"]
    recipe = "\n".join((ENTRY_POINT, INSTALL, COMMON, NEW_ACCOUNTS, version, *IMAGES.values()))
    return distribution.prepared("bookworm", "postgres-images", recipe, _make) / STORE


def _make(root: Path) -> None:
    """Build the images, and delete everything in the root except their storage directory."""
    subprocess.run([*distribution.enter(root), "bash", "-exc", INSTALL], stdin=subprocess.DEVNULL, check=True)
    prefix = ("--prefix", f"{root}/opt/postgresql", "--relocate-prefix", "/opt/postgresql")
    package = f"postgresql={conda_tools.VERSIONS['postgresql18']}"
    run("micromamba", "create", "--yes", *prefix, "--channel", "conda-forge", package, timeout_s=STEP_TIMEOUT_S)
    entry_point = root / "usr/local/bin/docker-entrypoint.sh"
    entry_point.write_text(ENTRY_POINT)
    entry_point.chmod(0o755)
    sockets = root / "run/postgresql"
    sockets.mkdir()
    sockets.chmod(0o1777)

    podman = f"unshare --mount podman --root {root}/{STORE} --runroot {root}/run/podman --tmpdir {root}/run/libpod"
    everything = f"tar --create --one-file-system --exclude=./{STORE} --directory {root} ."
    run("bash", "-ec", f"{everything} | {podman} import - {BASE}", timeout_s=STEP_TIMEOUT_S)
    context = root / "context"
    context.mkdir()
    (context / "passwd").write_text(NEW_ACCOUNTS)
    for name, instructions in IMAGES.items():
        (context / "Containerfile").write_text(f"FROM {BASE}\n{dedent(instructions + COMMON)}\n")
        options = ("--pull=never", "--layers=false", f"--tag={name}")
        run(*podman.split(), "build", *options, str(context), timeout_s=STEP_TIMEOUT_S)
    others = ("-mindepth", "1", "-maxdepth", "1", "!", "-name", STORE)
    run("find", str(root), *others, "-exec", "rm", "-r", "{}", "+", timeout_s=STEP_TIMEOUT_S)
