"""Docker Engine and Docker Compose on a lab host of their own, as the reference for tests and benchmarks.

The engine is unpacked from Debian's packages, and touches neither this machine's firewall nor its mounts. To download
the programs ahead of time, run `PYTHONPATH=tools python -m lab.docker_engine`.
"""

import json
import os
import platform
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from lab import conda_tools, distribution
from lab.cluster import eventually
from lab.debian_programs import unpack_programs
from lab.hosts import LinkedHost, NamespaceHost
from lab.network import Network
from lab.workspace import CGROUPS, Workspace, run, start_time

PACKAGES = {"bookworm": ("docker.io", "containerd", "tini")}
"""By Debian release. Later ones package the client separately."""
LATER_PACKAGES = ("docker.io", "docker-cli", "containerd", "tini")
UNPACK = f"""
apt-get update -qq
apt-get download -qq {" ".join(LATER_PACKAGES)} docker-buildx
for package in *.deb; do dpkg-deb --extract "$package" /docker; done
"""
STORES = ("classic", "containerd")
START_DEADLINE_S, COMMAND_TIMEOUT_S = 60.0, 300.0
PRIVATE_DIRECTORIES = ("/run/docker", "/run/containerd", "/etc/docker", "/opt")
"""The engine writes here whatever its settings say."""
MOUNT_PRIVATE = " && ".join(f"mkdir -p {path} && mount -t tmpfs tmpfs {path}" for path in PRIVATE_DIRECTORIES)


def install_programs() -> tuple[Path, Path]:
    """Return the root of the unpacked engine and the path of Compose, downloading them if needed."""
    packages = PACKAGES.get(platform.freedesktop_os_release()["VERSION_CODENAME"], LATER_PACKAGES)
    return unpack_programs(".", *packages), conda_tools.install("docker-compose")


def install_build_programs() -> Path:
    """Return the root of Debian 13's engine and buildx, which also run on Debian 12. Raises `CantBeHad`."""

    def unpack(root: Path) -> None:
        run(*distribution.enter(root, "/tmp"), "sh", "-ec", UNPACK, timeout_s=conda_tools.INSTALL_TIMEOUT_S)
        others = ("-mindepth", "1", "-maxdepth", "1", "!", "-name", "docker")
        run("find", str(root), *others, "-exec", "rm", "-r", "{}", "+")

    return distribution.prepared("trixie", "docker", UNPACK, unpack) / "docker"


class DockerEngine:
    """A Docker daemon in its own network and mount namespaces."""

    def __init__(self, workspace: Workspace, mirror: str, store: str = "", host: NamespaceHost | None = None) -> None:
        """Start the daemon. `mirror` is the address of a registry without TLS that stands in for Docker Hub.

        With one of the `STORES`, it is an engine for builds, with buildx and without Compose. With a `host`, it runs
        beside that host's agent, and otherwise on a host of its own.
        """
        root, self._compose = (install_build_programs(), Path()) if store else install_programs()
        self.host = host or _create_host(workspace, 99 - ("", *STORES).index(store))
        directory = self.host.directory / "docker" if host else self.host.directory
        directory.mkdir(exist_ok=True)
        self._settings_file = directory / "daemon.json"
        self._docker = root / "usr/bin/docker"
        self.environment = {
            "PATH": f"{root}/usr/sbin:{root}/usr/bin:{os.environ['PATH']}",
            "HOME": str(directory),
            "DOCKER_HOST": f"unix://{directory}/docker.sock",
        }
        settings: dict[str, object] = {
            "hosts": [self.environment["DOCKER_HOST"]],
            "data-root": f"{directory}/data",
            "exec-root": f"{directory}/exec",
            "pidfile": f"{directory}/docker.pid",
            "init-path": f"{root}/usr/bin/tini-static",
            "cgroup-parent": f"/{workspace.path.name}",
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
            "registry-mirrors": [f"http://{mirror}"],
            "insecure-registries": [mirror],
        }
        if store:
            settings["features"] = {"containerd-snapshotter": store == "containerd"}
            (directory / ".docker").mkdir()
            (directory / ".docker/cli-plugins").symlink_to(root / "usr/libexec/docker/cli-plugins")
        self._settings_file.write_text(json.dumps(settings))
        for hierarchy in (CGROUPS, *CGROUPS.glob("*/")):  # cgroups v2, and v1
            workspace.record("cgroup", path=str(hierarchy / workspace.path.name))
        self._daemon = self._start_daemon()

    def restart(self) -> None:
        """Stop the daemon with its containers and start it again, which applies their restart policies."""
        self._daemon.terminate()
        self._daemon.wait(START_DEADLINE_S)
        self._daemon = self._start_daemon()

    def _start_daemon(self) -> subprocess.Popen[bytes]:
        script = f"{MOUNT_PRIVATE} && exec dockerd --config-file {self._settings_file}"
        daemon = self.host.start(["unshare", "-m", "sh", "-c", script], "docker.log", self.environment, engine=True)
        self.host.workspace.record("mount-namespace", pid=daemon.pid, start=start_time(daemon.pid))

        def answers() -> bool:
            if daemon.poll() is not None:
                raise RuntimeError(f"dockerd did not start: {(self.host.directory / 'docker.log').read_text()}")
            return bool(self.docker("version", "--format", "{{.Server.Version}}", check=False).strip())

        eventually("Docker Engine answers", answers, START_DEADLINE_S, 0.2)
        return daemon

    def docker(self, *argv: str, check: bool = True) -> str:
        """Run the `docker` command and return its output."""
        return run(str(self._docker), *argv, check=check, timeout_s=COMMAND_TIMEOUT_S, env=self.environment)

    def compose(
        self, project: Path, *argv: str, variables: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run `docker compose` in a project's directory, whatever its exit status."""
        return subprocess.run(
            [self._compose, *argv],
            cwd=project,
            env={**self.environment, **(variables or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )

    def remove_containers(self) -> None:
        """Kill and remove all containers."""
        if containers := self.docker("ps", "--all", "--quiet", check=False).split():
            self.docker("rm", "--force", *containers, check=False)


def _create_host(workspace: Workspace, index: int) -> LinkedHost:
    network = Network(workspace)
    host = LinkedHost(workspace, index, network)
    # With a route only to the lab, attempts to reach Docker Hub fail at once.
    run(*host.enter(), "ip", "route", "del", "default")
    run(*host.enter(), "ip", "route", "add", "10.77.0.0/16", "via", network.gateway)
    return host


@contextmanager
def docker_engine(
    workspace: Workspace, mirror: str, store: str = "", host: NamespaceHost | None = None
) -> Iterator[DockerEngine]:
    """Yield an engine. Its containers are removed after the block, and the rest with the workspace."""
    engine = DockerEngine(workspace, mirror, store, host)
    try:
        yield engine
    finally:
        engine.remove_containers()


if __name__ == "__main__":
    print(*install_programs(), install_build_programs(), sep="\n")
