"""Stand-ins for `postgres:15` and `postgres:18`, from Debian 12 and conda-forge, for changes of the major version.

They have the variables, paths and checks of the public images. Their users have different ids, as those of the public
Debian and Alpine images do.
"""

import shutil
import subprocess
from pathlib import Path
from textwrap import dedent

from lab import conda_tools, distribution
from lab.public_images import ENTRY_POINTS, NOT_INSTALLED, STEP_TIMEOUT_S, STORE
from lab.workspace import run

OLD = "docker.io/library/postgres:15"
NEW = "docker.io/library/postgres:18"
TUNED_OLD = "docker.io/tuned/postgres:15"
TUNED_NEW = "docker.io/tuned/postgres:18"
BASE = "localhost/postgres-base"
INSTALL = f"""
printf 'path-exclude=%s\\n' {" ".join(f"'{path}'" for path in NOT_INSTALLED)} >/etc/dpkg/dpkg.cfg.d/not-installed
mkdir -p /etc/postgresql-common
echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.conf
export DEBIAN_FRONTEND=noninteractive
apt-get update -qq
apt-get install -y -qq --no-install-recommends -o Dpkg::Options::=--force-confold gosu libnss-wrapper postgresql-15
rm -r /var/cache/apt /var/lib/apt/lists
install -d -o postgres -g postgres -m 1777 /var/lib/postgresql
ln -s start-postgres /usr/local/bin/docker-entrypoint.sh
"""
SYSTEM_PROGRAMS = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
SCRIPTS = ("start-postgres", "start-tuned-postgres")
COMMON = """
    ENV LANG=C.UTF-8
    STOPSIGNAL SIGINT
    ENTRYPOINT ["docker-entrypoint.sh"]
    CMD ["postgres"]"""
VERSION_15 = f"""{COMMON}
    ENV PG_MAJOR=15 PGDATA=/var/lib/postgresql/data PATH=/usr/lib/postgresql/15/bin:{SYSTEM_PROGRAMS}
    VOLUME /var/lib/postgresql/data"""
VERSION_18 = f"""{COMMON}
    COPY passwd /etc/passwd
    ENV PG_MAJOR=18 PGDATA=/var/lib/postgresql/18/docker PATH=/opt/postgresql/bin:{SYSTEM_PROGRAMS}
    VOLUME /var/lib/postgresql"""
TUNING = """
    ENTRYPOINT ["start-tuned-postgres"]
    CMD ["postgres", "-c", "config_file=/tmp/tuned.conf"]"""
IMAGES = {OLD: VERSION_15, NEW: VERSION_18, TUNED_OLD: VERSION_15 + TUNING, TUNED_NEW: VERSION_18 + TUNING}
"""Containerfile instructions by full image name."""
NEW_ACCOUNTS = "root:x:0:0::/root:/bin/sh\npostgres:x:70:70::/var/lib/postgresql:/bin/sh\n"


def store() -> Path:
    """Return the Podman storage directory with the images. Raises `CantBeHad`."""
    version = conda_tools.VERSIONS["postgresql18"]
    scripts = [(ENTRY_POINTS / name).read_text() for name in SCRIPTS]
    recipe = "\n".join((*scripts, INSTALL, NEW_ACCOUNTS, version, *IMAGES.values()))
    return distribution.prepared("bookworm", "postgres-images", recipe, _make) / STORE


def _make(root: Path) -> None:
    """Build the images, and delete everything in the root except their storage directory."""
    subprocess.run([*distribution.enter(root), "bash", "-exc", INSTALL], stdin=subprocess.DEVNULL, check=True)
    prefix = ("--prefix", f"{root}/opt/postgresql", "--relocate-prefix", "/opt/postgresql")
    package = f"postgresql={conda_tools.VERSIONS['postgresql18']}"
    run("micromamba", "create", "--yes", *prefix, "--channel", "conda-forge", package, timeout_s=STEP_TIMEOUT_S)
    for name in SCRIPTS:
        shutil.copy(ENTRY_POINTS / name, root / "usr/local/bin")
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
        (context / "Containerfile").write_text(f"FROM {BASE}\n{dedent(instructions)}\n")
        options = ("--pull=never", "--layers=false", f"--tag={name}")
        run(*podman.split(), "build", *options, str(context), timeout_s=STEP_TIMEOUT_S)
    others = ("-mindepth", "1", "-maxdepth", "1", "!", "-name", STORE)
    run("find", str(root), *others, "-exec", "rm", "-r", "{}", "+", timeout_s=STEP_TIMEOUT_S)
