"""A lab's Docker Hub: Debian's `docker-registry` on the hosts' gateway, to which `registries.conf` maps `docker.io`."""

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import tempfile
from collections import Counter
from pathlib import Path
from textwrap import dedent

from lab import public_images
from lab.cluster import Cluster, eventually
from lab.hosts import CONTAINERS_CONF, NamespaceHost
from lab.image_layouts import Layout
from lab.ports import a_free_port, is_port_listening
from lab.registry import DEADLINE_S, REGISTRY, registry
from lab.workspace import run

MAPPING = """\
[[registry]]
prefix = "docker.io"
location = "{address}"
insecure = true

[[registry]]
location = "{address}"
insecure = true
"""
BLOB_READ = re.compile(r'"GET /v2/\S+/blobs/(sha256:\w+) HTTP/1.1" 20[06] (\d+)')
PUSH_TIMEOUT_S = 600.0
STAND_INS = ("docker.io/library/python:3", "docker.io/library/nginx:alpine", "docker.io/library/postgres:17")
UNUSED = (
    "/var/www /var/lib/dpkg /usr/share/{doc,i18n,locale,man,mariadb,perl} /usr/sbin/{haproxy,mariadb*}",
    "/usr/bin/{amtool,etcd*,mariadb*,my_print_defaults,perror,php*,prom*,replace,resolve*}",
    "/usr/lib/{erlang,php,rabbitmq,*/libz3*,*/perl} /usr/lib/python3/dist-packages/{babel,celery,django}",
)
"""Two thirds of the shared root file system, which every host would otherwise download and unpack."""
BASE = f"""\
FROM {public_images.ALL_IN_ONE}
RUN bash -c 'rm -rf {" ".join(UNUSED)}'
COPY --chmod=755 pip /usr/local/bin/
"""
PIP = """\
#!/usr/bin/python3
# Stands in for `pip install -r FILE`, without an index: it fails unless the packages are installed already.
import importlib.metadata, sys
for name in open(sys.argv[-1]).read().split():
    print(name, importlib.metadata.version(name))
"""


class Upstream:
    """The registry. It runs until it is stopped or its lab is removed."""

    def __init__(self, lab: Cluster, content: Path | None = None, other_registry: str = "") -> None:
        """Start it, with the images of `content`, and configure the hosts. Call this before their agents start.

        It stands for docker.io, and for `other_registry`.
        """
        self._workspace, self._directory = lab.workspace, lab.workspace.path / "upstream"
        self._host, self._port = lab.addresses[0].rpartition(".")[0] + ".254", a_free_port()
        self._log = self._directory / "registry.log"
        self.address = f"{self._host}:{self._port}"
        self._directory.mkdir()
        if content is not None:
            (self._directory / "images").symlink_to(content)
        (self._directory / "registry.yml").write_text(REGISTRY.format(folder=self._directory, address=self.address))
        mapping = MAPPING.format(address=self.address)
        if other_registry:
            mapping += f'[[registry]]\nprefix = "{other_registry}"\nlocation = "{self.address}"\ninsecure = true\n'
        (self._directory / "registries.conf").write_text(mapping)
        self.environment = {"CONTAINERS_REGISTRIES_CONF": str(self._directory / "registries.conf"), "no_proxy": "*"}
        self.environment["NO_PROXY"] = "*"
        self.start()
        for agent in lab.agents:
            agent.environment |= self.environment
            if isinstance(agent.host, NamespaceHost):
                agent.host.engine_environment |= self.environment
                agent.host.kill_engine()
                agent.host.start_engine()

    def start(self) -> None:
        serve = ["docker-registry", "serve", str(self._directory / "registry.yml")]
        self._process: subprocess.Popen[bytes] = self._workspace.spawn(serve, self._log)
        eventually("the upstream listens", lambda: is_port_listening(self._host, self._port), DEADLINE_S)

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()

    def push(self, layout: Layout, name: str) -> None:
        """Publish an image as `docker.io/NAME`."""
        target = f"docker://{self.address}/{name}"
        run("skopeo", "copy", "--dest-tls-verify=false", f"oci:{layout.path}", target, timeout_s=PUSH_TIMEOUT_S)

    def served_bytes(self) -> Counter[str]:
        """Return how many bytes of each blob it has served so far, by digest."""
        served: Counter[str] = Counter()
        for digest, size in BLOB_READ.findall(self._log.read_text(errors="replace")):
            served[digest] += int(size)
        return served


def stand_ins() -> Path:
    """Return cached registry content with the base images of the example application. Raises `CantBeHad`."""
    store = public_images.store()
    cached = store.with_name(f"registry-{hashlib.sha256(repr((STAND_INS, BASE, PIP)).encode()).hexdigest()[:16]}")
    with cached.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not cached.exists():
            with tempfile.TemporaryDirectory(dir="/tmp") as temporary:
                _push_stand_ins(store, Path(temporary))
                unfinished = shutil.move(Path(temporary, "images"), cached.with_suffix(f".{os.getpid()}"))
            Path(unfinished).rename(cached)
    return cached


def _push_stand_ins(store: Path, directory: Path) -> None:
    podman = f"unshare --mount podman --root {directory}/root --runroot {directory}/run --tmpdir {directory}/tmp"
    command = [*podman.split(), f"--storage-opt=overlay.imagestore={store}"]
    context, timeout_s = directory / "context", public_images.STEP_TIMEOUT_S
    context.mkdir()
    (context / "pip").write_text(PIP)
    (directory / "containers.conf").write_text(CONTAINERS_CONF)
    environment = {**os.environ, "CONTAINERS_CONF": str(directory / "containers.conf")}

    def build(name: str, containerfile: str, option: str) -> None:
        (context / "Containerfile").write_text(containerfile)
        options = ("--pull=never", "--network=none", f"--tag={name}", option)
        run(*command, "build", *options, str(context), timeout_s=timeout_s, env=environment)

    build("localhost/base", BASE, "--squash-all")
    with registry(directory) as (address, _):
        for name in STAND_INS:
            target = name.replace("docker.io", address)
            build(target, f"FROM localhost/base\n{dedent(public_images.IMAGES[name])}\n", "--layers=false")
            run(*command, "push", "--tls-verify=false", target, timeout_s=timeout_s)
