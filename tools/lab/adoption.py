"""A node that also runs Docker, with a Compose project to adopt and a client that records its acknowledged writes.

Each write goes to PostgreSQL, to a relative directory of uploads, and to a volume that only the image declares.
"""

import http.client
import itertools
import os
import re
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from lab import conda_tools, disk, image
from lab.cluster import OFFLINE, SWARMLET, ApiFailure, Cluster, cluster, eventually, fetch_body
from lab.docker_engine import DockerEngine, docker_engine
from lab.hosts import NamespaceHost
from lab.volumes import volumes_directory
from lab.workspace import run

PORT = 8080
WITHIN_S = 120.0
ADOPT_TIMEOUT_S = 900.0
DATABASE_IMAGE = "postgres:18"
NO_MIRROR = "127.0.0.1:1"
COMPOSE = f"""\
services:
  db:
    image: {DATABASE_IMAGE}
    restart: always
    environment:
      POSTGRES_PASSWORD: ${{DB_PASSWORD}}
    stop_signal: SIGINT
    volumes: ["pgdata:/pgdata"]
    healthcheck: {{test: [CMD, pg_isready, -h, 127.0.0.1], interval: 1s, retries: 60}}
  web:
    build: web
    image: shop-web
    restart: unless-stopped
    environment:
      PGPASSWORD: ${{DB_PASSWORD}}
    ports: ["{PORT}:8080"]
    volumes: ["./uploads:/uploads", "${{HOST_PATH}}:/host"]
    depends_on: {{db: {{condition: service_healthy}}}}
  worker:
    image: shop-web
    pull_policy: never
    restart: always
    command: [worker]
    volumes: ["./uploads:/uploads:ro"]
    depends_on: [web]
volumes:
  pgdata:
"""
DATABASE_ENTRY_POINT = """\
#!/bin/sh -e
if [ ! -s /pgdata/PG_VERSION ]; then
  echo "$POSTGRES_PASSWORD" >/tmp/password
  initdb --no-sync --locale=C --pwfile=/tmp/password /pgdata
  rm /tmp/password
  echo 'host all all all scram-sha-256' >>/pgdata/pg_hba.conf
  echo 'CREATE TABLE ledger (number int PRIMARY KEY)' | postgres --single -D /pgdata postgres
fi
exec postgres -D /pgdata -h '*' -k ''
"""
WEB_FILES = {
    "Dockerfile": f"""\
FROM {DATABASE_IMAGE}
USER root
ENV PGHOST=db PGUSER=postgres
COPY serve worker /bin/
COPY index.cgi /www/cgi-bin/
VOLUME /receipts
CMD ["serve"]
""",
    "serve": "#!/bin/sh\ntrap 'exit 0' TERM\nhttpd -f -p 8080 -h /www &\nwait\n",
    "worker": """\
#!/bin/sh
[ -z "$SWARMLET_TASK" ] || [ ! -e /uploads/fail ] || exit 1
trap 'exit 0' TERM
sleep 86400 &
wait
""",
    "index.cgi": """\
#!/bin/sh -e
# GET /?NUMBER stores a number. GET / lists the stored ones. A complete response ends with the serving system.
printf 'Content-Type: text/plain\\r\\n\\r\\n'
if [ -n "$QUERY_STRING" ]; then
  psql -qc "INSERT INTO ledger VALUES ($QUERY_STRING)"
  echo "$QUERY_STRING" >"/uploads/$QUERY_STRING"
  echo "$QUERY_STRING" >>/receipts/all
else
  echo $(psql -Atc 'SELECT number FROM ledger')
  echo $(ls /uploads)
  echo $(cat /receipts/all)
fi
[ -n "$SWARMLET_TASK" ] && echo swarmlet v1 || echo docker v1
""",
}
DOCKER_WRAPPER = """\
#!/bin/sh
# Runs the script `hooks/COMMAND` once, in place of `docker COMMAND`.
if mv {hooks}/"$1" {hooks}/running 2>/dev/null; then . {hooks}/running; fi
exec {docker} "$@"
"""


class DockerNode:
    """The first host of a cluster, on which Docker runs the project `shop`."""

    def __init__(self, lab: Cluster, engine: DockerEngine) -> None:
        self.cluster = lab
        self.engine = engine
        self.agent = lab.agents[0]
        self.directory = lab.workspace.path / "shop"
        self.acknowledged: dict[int, tuple[str, float]] = {}
        """The system that has acknowledged each write, and when."""
        self._numbers = itertools.count(1)
        self._hooks = lab.workspace.path / "hooks"
        self._hooks.mkdir()
        self.docker_program = shutil.which("docker", path=engine.environment["PATH"])
        programs = lab.workspace.path / "bin"
        _write_script(programs / "docker", DOCKER_WRAPPER.format(hooks=self._hooks, docker=self.docker_program))
        self._environment = {
            **OFFLINE,
            **engine.environment,
            "PATH": f"{programs}:{engine.environment['PATH']}",
            "SWARMLET_ADDR": f"unix://{self.agent.socket}",
        }

    def start_project(self) -> None:
        """Build the project's images, and start it under Docker."""
        _import_database_image(self.engine, self.cluster.workspace.path / "database-image")
        for name, content in WEB_FILES.items():
            _write_script(self.directory / "web" / name, content)
        (self.directory / "uploads").mkdir()
        (self.directory / "compose.yaml").write_text(COMPOSE)
        host_path = self.directory.with_name("host-path")
        host_path.mkdir()
        self.cli("policy", "allow", "shop", str(host_path))
        (self.directory / ".env").write_text(f"DB_PASSWORD=quill\nHOST_PATH={host_path}\n")
        self.engine.docker("build", "--tag=shop-web", str(self.directory / "web"))
        self.compose("up", "--detach", "--no-build")
        eventually("Docker serves", lambda: self.write() == "docker", WITHIN_S, 0.2)

    def compose(self, *arguments: str) -> None:
        process = self.engine.compose(self.directory, *arguments)
        assert process.returncode == 0, process.stderr

    def hook(self, command: str, script: str, *, is_lasting: bool = False) -> None:
        """Run a shell script before the next `docker COMMAND` of swarmlet, or each one. Its `$PPID` is swarmlet."""
        renewal = f"cp {self._hooks}/running {self._hooks}/{command}\n" if is_lasting else ""
        (self._hooks / command).write_text(renewal + script)

    def start_cli(self, *arguments: str) -> subprocess.Popen[str]:
        """Start `swarmlet` on the host, in the project's directory, with one pipe for all its output."""
        return subprocess.Popen(
            [*self.agent.host.enter(), str(SWARMLET), *arguments],
            cwd=self.directory,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def cli(self, *arguments: str, succeeds: bool = True) -> str:
        """Run `swarmlet` as `start_cli` does, and return its output."""
        with self.start_cli(*arguments) as process:
            output, _ = process.communicate(timeout=ADOPT_TIMEOUT_S)
        print(f"$ swarmlet {' '.join(arguments)}\n{output}")
        assert (process.returncode == 0) == succeeds, output
        return output

    def write(self) -> str:
        """Store the next number, and return the system that has acknowledged it, or an empty string."""
        number = next(self._numbers)
        with suppress(OSError, http.client.HTTPException, ApiFailure):
            if match := re.fullmatch(r"(docker|swarmlet) v\d\n", self.fetch(f"/?{number}", timeout_s=2.0)):
                self.acknowledged[number] = match[1], time.monotonic()
                return match[1]
        return ""

    def fetch(self, path: str = "/", timeout_s: float = 30.0) -> str:
        return fetch_body(self.agent.host.address, PORT, path, timeout_s)

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Write continuously during a block."""
        has_ended = threading.Event()

        def write_until_ended() -> None:
            while not has_ended.wait(0.1):
                self.write()

        thread = threading.Thread(target=write_until_ended)
        thread.start()
        try:
            yield
        finally:
            has_ended.set()
            thread.join()

    def check_only_server(self, system: str) -> None:
        """Check that one system serves, with every acknowledged write, and that the other runs no container."""
        eventually(f"{system} serves", lambda: self.write() == system, WITHIN_S, 0.2)
        expected = set(map(str, self.acknowledged.copy()))
        *places, _ = self.fetch().splitlines()
        assert len(places) == 3, places
        for place in places:
            assert expected <= set(place.split()), f"lost writes: {expected - set(place.split())}"

        assert isinstance(self.agent.host, NamespaceHost)
        counts = {
            "docker": len(self.engine.docker("ps", "--quiet").split()),
            "swarmlet": len(run(*self.agent.host.podman(), "ps", "--quiet").split()),
        }
        assert counts == {"docker": 0, "swarmlet": 0, system: 3}


@contextmanager
def docker_node(node_count: int = 1, volumes_disk_mib: int = 0) -> Iterator[DockerNode]:
    """Yield a node with the default policy and observation window, on which the project is running under Docker."""
    with cluster(node_count, "podman") as lab:
        if volumes_disk_mib:
            disk.mount(lab.agents[0], volumes_disk_mib, volumes_directory(lab.agents[0]))
        lab.policy_level = None
        lab.use_default_observation()
        lab.start(timeout_s=60)
        host = lab.hosts[0]
        assert isinstance(host, NamespaceHost)
        with docker_engine(lab.workspace, NO_MIRROR, host=host) as engine:
            node = DockerNode(lab, engine)
            node.start_project()
            yield node


def _write_script(path: Path, content: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)
    path.chmod(0o755)


def _import_database_image(engine: DockerEngine, root: Path) -> None:
    """Give Docker a small PostgreSQL that no registry has: busybox, and conda-forge's programs with their libraries."""
    prefix = conda_tools.install("postgresql18").resolve().parents[1]
    root.mkdir()
    image.build_archive(root / "busybox.tar")
    run("tar", "--extract", "--file", str(root / "busybox.tar"), "--directory", str(root))
    (root / "busybox.tar").unlink()

    programs = [str(prefix / "bin" / name) for name in ("postgres", "initdb", "psql", "pg_isready")]
    modules = [str(prefix / "lib" / name) for name in ("plpgsql.so", "dict_snowball.so")]
    libraries = set(map(os.path.normpath, re.findall(r"(/\S+) \(0x", run("ldd", *programs))))
    data = [str(path) for path in (prefix / "share").iterdir() if path.name not in ("doc", "man", "locale", "terminfo")]
    run("cp", "--parents", "--dereference", "--recursive", *programs, *modules, *libraries, *data, str(root))
    run("chmod", "--recursive", "a+rX", str(root))
    _write_script(root / "bin/database", DATABASE_ENTRY_POINT)
    (root / "bin/rm").symlink_to("busybox")
    (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\npostgres:x:70:70::/:/bin/sh\n")
    (root / "tmp").chmod(0o1777)
    (root / "pgdata").mkdir(mode=0o700)
    os.chown(root / "pgdata", 70, 70)

    archive = root.with_suffix(".tar")
    run("tar", "--create", "--file", str(archive), "--directory", str(root), ".")
    changes = (f"ENV PATH={prefix}/bin:/bin", "USER postgres", 'CMD ["database"]')
    engine.docker("import", *(f"--change={change}" for change in changes), str(archive), DATABASE_IMAGE)
