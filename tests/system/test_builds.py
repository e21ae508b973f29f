"""Builds with real engines for one real host: on the node, with Podman and its remote client, and with Docker."""

import io
import json
import os
import shlex
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from benchmarks.docker_swarm import Daemon
from lab import image
from lab.cluster import SWARMLET, Cluster, cluster, eventually
from lab.hosts import NamespaceHost
from lab.terminal import at_a_terminal
from lab.workspace import run
from swarmlet.api.client import ApiClient
from swarmlet.api.client.registry.protocol import Repository
from swarmlet.api.client.registry.push import list_blobs

pytestmark = pytest.mark.full
BASE = f"FROM localhost/{image.NAME}\n"
PODMAN_ENGINES = ["node", "podman", "podman-remote"]
ARGUMENT, FILE_SECRET, SHELL_SECRET = 'arg "value" $4711', "file-secret-4712", "shell-secret-4713"
_STACK_NUMBERS = count()


@pytest.fixture(scope="module")
def made() -> Iterator[Cluster]:
    with cluster(1, "podman") as started:
        started.start("--set", "images.build_memory=64MiB", "--set", "images.build_cpus=0.5")
        yield started


@pytest.fixture(scope="module")
def docker(made: Cluster) -> Iterator[Daemon]:
    """A daemon with the base image. It changes its host's firewall, so its tests come last."""
    if not shutil.which("dockerd"):
        pytest.skip("Docker is not installed")
    host = made.hosts[0]
    assert isinstance(host, NamespaceHost)
    daemon = Daemon(host)
    try:
        daemon.start()
        daemon.docker("load", "--input", str(made.workspace.path / "saved-image.tar"))
        yield daemon
    finally:
        daemon.stop()


class Project:
    """A Compose project with a stack of its own, and the commands that build it with one engine."""

    def __init__(self, made: Cluster, folder: Path, engine: str) -> None:
        (self.agent,), (host,) = made.agents, made.hosts
        assert isinstance(host, NamespaceHost)
        self.host, self.stack = host, f"shop{next(_STACK_NUMBERS)}"
        self.folder, self.options = folder / self.stack, ["--remote"] * (engine == "node")
        self.folder.mkdir()
        podman = host.podman() if engine == "podman-remote" else [*host.enter(), *host.local_podman()]
        podman[podman.index("podman")] = shutil.which("podman") or ""
        (folder / "podman").write_text(f'#!/bin/sh\nexec {shlex.join(podman)} "$@"\n')
        (folder / "podman").chmod(0o755)
        self.environment = os.environ | {
            "SWARMLET_ADDR": f"unix://{self.agent.socket}",
            "SWARMLET_BUILD_ENGINE": engine.partition("-")[0],
            "CONTAINERS_CONF": str(host.directory / "containers.conf"),
            "PATH": f"{folder}:{os.environ['PATH']}",
        }

    def write(self, steps: str, build: dict[str, Any] | None = None, **top_level: Any) -> None:
        web = {"build": build or ".", "command": ["counter"]}
        self.put("compose.yaml", json.dumps({"services": {"web": web}, **top_level}))
        self.put("Dockerfile", BASE + steps)

    def put(self, name: str, text: str) -> None:
        (self.folder / name).write_text(text)

    def cli(self, *words: str, status: int = 0) -> str:
        done = subprocess.run(
            [SWARMLET, *words],
            cwd=self.folder,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        assert done.returncode == status, done.stderr + done.stdout
        return done.stderr + done.stdout

    def build(self, status: int = 0) -> str:
        return self.cli("image", "build", *self.options, status=status)

    def tags(self) -> dict[str, str]:
        return {view.tag: view.digest for view in self._client().images.list(self.stack) if view.tag}

    def manifest(self, digest: str = "") -> Any:
        return json.loads(self._repository().read_manifest(digest or self.tags()["latest"]))

    def read_image(self) -> tuple[bytes, dict[str, bytes]]:
        """Return the newest build's configuration, and the files that it adds to the base image."""
        config, _, *layers = (b"".join(self._repository().read_blob(blob)) for blob in list_blobs(self.manifest()))
        files = {}
        for layer in layers:
            with tarfile.open(fileobj=io.BytesIO(layer)) as archive:
                readers = {member.name: member.isreg() and archive.extractfile(member) for member in archive}
                files |= {name: reader.read() if reader else b"" for name, reader in readers.items()}
        return config, files

    def _client(self) -> ApiClient:
        return ApiClient(f"unix://{self.agent.socket}")

    def _repository(self) -> Repository:
        return Repository(self._client(), f"swarmlet.internal/{self.stack}/web")


@pytest.fixture
def project(request: pytest.FixtureRequest, made: Cluster, tmp_path: Path) -> Project:
    engine = getattr(request, "param", "node")
    created = Project(made, tmp_path, engine)
    if engine == "docker":
        created.environment["DOCKER_HOST"] = f"unix://{request.getfixturevalue('docker').socket}"
    return created


def test_deploy_rolls_out_only_changed_sources(made: Cluster, project: Project) -> None:
    def running() -> list[tuple[str, str]]:
        return [(task["id"], task["image"]) for task in made.tasks(f"{project.stack}.web")]

    project.write("COPY page /www/page")
    project.put("page", "old")
    assert "web: would be built from ." in project.cli("plan") and project.tags() == {}
    project.cli("deploy", "--remote")
    first = running()

    again = project.cli("deploy", "--remote")
    assert "the sources are unchanged" in again and "nothing changed" in again
    project.put("README", "not in the image")
    assert "nothing changed" in project.cli("deploy", "--remote") and running() == first

    project.put("page", "new")
    project.cli("deploy", "--remote")
    assert running()[0][1] == f"swarmlet.internal/{project.stack}/web:latest@{project.tags()['latest']}" != first[0][1]
    assert len(project.tags()) == 2
    project.cli("service", "rollback", f"{project.stack}.web")
    assert running()[0][1] == first[0][1]


@pytest.mark.parametrize("project", ["podman"], indirect=True)
def test_deploy_shows_the_build_and_the_push_on_a_terminal(project: Project) -> None:
    project.write("COPY page /www/page")
    project.put("page", "old")
    command: list[str | Path] = ["env", "--chdir", project.folder, "TERM=xterm", "NO_COLOR=1", SWARMLET, "deploy"]

    with at_a_terminal(command, project.environment) as terminal:
        for shown in ("web +building .*with podman", r"web \| STEP 2", "✔ web +built and pushed", "✔ web +1/1 healthy"):
            terminal.expect(shown, 120)


@pytest.mark.parametrize("project", PODMAN_ENGINES, indirect=True)
def test_changed_file_under_a_bind_mount_is_not_cached(project: Project) -> None:
    """containers/buildah#5400"""
    project.write("RUN --mount=type=bind,source=f,target=/f cat /f >/out")
    for word in ("old", "new"):
        project.put("f", word)
        project.build()
        assert project.read_image()[1]["out"] == word.encode()
    digest = project.tags()["latest"]
    project.put("other", "")
    project.build()
    assert project.tags()["latest"] == digest


@pytest.mark.parametrize("project", ["node", "podman"], indirect=True)
def test_changed_heredoc_is_not_cached(project: Project) -> None:
    """containers/buildah#5656. Podman 4.3 has no heredocs, and must not produce an image."""
    has_heredocs = not run("podman", "--version").startswith("podman version 4.3.")
    for word in ("old", "new"):
        project.write(f"ARG A=1\nRUN <<E\necho {word} >/out\nE\n")
        project.build(status=0 if has_heredocs else 1)
        assert project.read_image()[1]["out"] == f"{word}\n".encode() if has_heredocs else project.tags() == {}


@pytest.mark.parametrize("ignored", ["", "*\n!app"], ids=["podman-28334", "podman-25314"])
@pytest.mark.parametrize("project", PODMAN_ENGINES, indirect=True)
def test_secrets_reach_the_build_and_nothing_else(project: Project, ignored: str) -> None:
    """Ignore rules must not drop a secret, and `COPY .` must not include it."""
    mounts = "--mount=type=secret,id=file --mount=type=secret,id=shell"
    project.write(
        f'ARG TOKEN\nCOPY . /c\nRUN {mounts} for v in $(cat /run/secrets/file) $(cat /run/secrets/shell) "$TOKEN"; '
        f'do echo "is $v"; echo ${{#v}} >>/out; done; echo {project.stack}',
        {"args": ["TOKEN"], "secrets": ["file", "shell"]},
        secrets={"file": {"file": "key"}, "shell": {"environment": "SECRET"}},
    )
    project.environment["TOKEN"] = ARGUMENT
    for name, text in {
        "key": FILE_SECRET,
        ".env": f"SECRET={SHELL_SECRET}",
        "app": "",
        ".dockerignore": ignored,
    }.items():
        project.put(name, text)

    output = project.cli("deploy", "--detach", *project.options)

    config, files = project.read_image()
    assert files["out"].split() == [b"%d" % len(value) for value in (FILE_SECRET, SHELL_SECRET, ARGUMENT)]
    copied = {name.removeprefix("c/") for name in files if name.startswith("c/")}
    assert copied == ({"app"} if ignored else {"app", "Dockerfile", "compose.yaml"})
    assert output.count("| is ***\n") == 3
    stored = [path for path in project.agent.data_directory.rglob("*") if path.is_file()]
    logs = [path.read_bytes() for path in (*stored, *project.host.directory.glob("*.log"))]
    everything = b"".join((output.encode(), config, *files.values(), *logs))
    assert [part for part in (b"$4711", b"secret-471") if part in everything] == []
    assert project.agent.get("/v1/secrets")["items"] == []
    digest = project.tags()["latest"]
    project.build()
    assert project.tags()["latest"] == digest


@pytest.mark.cluster
def test_build_on_a_node_has_limits_and_its_own_network(project: Project) -> None:
    groups = "/sys/fs/cgroup"
    limits = (
        f"{groups}/memory.max {groups}/cpu.max {groups}/memory/memory.limit_in_bytes {groups}/cpu*/cpu.cfs_quota_us"
    )
    project.write(f"RUN cat {limits} >/limits; ls -l /proc/self/ns/net >/network")

    project.build()

    files = project.read_image()[1]
    assert {b"67108864", b"50000"} <= set(files["limits"].split())
    assert b"net:[" in files["network"]
    assert run(*project.host.enter(), "readlink", "/proc/self/ns/net").strip() not in files["network"].decode()


def test_stacks_share_no_cache_on_a_node(made: Cluster, project: Project, tmp_path: Path) -> None:
    other = Project(made, tmp_path, "node")
    for stack in (project, other):
        stack.write(
            "RUN --mount=type=cache,target=/c ls /c >/out; echo >/c/left; cat /proc/sys/kernel/random/uuid >/id"
        )
        stack.build()

    assert other.read_image()[1]["out"] == b""
    assert other.read_image()[1]["id"] != project.read_image()[1]["id"]


def test_build_on_a_node_needs_its_own_permission(made: Cluster, project: Project) -> None:
    def use_token(name: str, role: str, *options: str) -> None:
        token = project.agent.cli("auth", "token", name, "--role", role, *options).stdout.strip()
        project.environment["SWARMLET_TOKEN"] = token

    project.write("COPY Dockerfile /")
    use_token("operator", "operator")
    assert "lacks the permission 'build'" in project.build(status=1)
    use_token("elsewhere", "deployer", "--stack", "bank", "--allow", "build")
    assert "lacks the permission 'build'" in project.build(status=1)
    use_token("builder", "deployer", "--stack", project.stack, "--allow", "build")
    project.build()


def test_interrupted_build_frees_the_node(project: Project) -> None:
    step = f"sleep {os.getpid() + 600}"
    project.write(f"RUN echo started; {step}")
    argv = [SWARMLET, "image", "build", "--remote"]
    with subprocess.Popen(argv, cwd=project.folder, env=project.environment, stderr=subprocess.PIPE) as process:
        assert b"web | started\n" in (process.stderr or ())
        process.kill()

    eventually("the step ends", lambda: step not in run("ps", "-eo", "args").splitlines(), 20)
    project.write("COPY Dockerfile /")
    project.build()


@pytest.mark.parametrize("project", ["node", "podman"], indirect=True)
def test_several_platforms_give_an_index(project: Project) -> None:
    project.write("", {"platforms": ["linux/amd64", "linux/arm64"], "dockerfile_inline": "FROM scratch\nCOPY . /"})

    project.build()

    children = project.manifest()["manifests"]
    assert [child["platform"]["architecture"] for child in children] == ["amd64", "arm64"]
    assert children[0]["digest"] != children[1]["digest"]


@pytest.mark.parametrize("project", [*PODMAN_ENGINES, "docker"], indirect=True)
def test_options_apply_and_failures_stop_the_deploy(project: Project) -> None:
    stages = f"AS wanted\nARG N\nHEALTHCHECK CMD true\nCOPY . /c\nRUN echo ${{#N}} >/out\n{BASE}RUN false"
    project.write("", {"target": "wanted", "args": {"N": ARGUMENT.replace("$", "$$")}, "labels": {"a": "b c"}})
    project.put("Dockerfile", f"{BASE.strip()} {stages}")

    project.build()

    config, files = project.read_image()
    settings = json.loads(config)["config"]
    assert (files["out"], settings["Labels"]["a"]) == (b"%d\n" % len(ARGUMENT), "b c")
    assert settings["Healthcheck"]["Test"] == ["CMD-SHELL", "true"]
    assert {name for name in files if name.startswith("c/")} == {"c/Dockerfile", "c/compose.yaml"}
    assert b"$4711" not in config
    digest = project.tags()["latest"]
    project.build()
    assert project.tags()["latest"] == digest

    project.write("RUN echo the cause; false")
    output = project.cli("deploy", *project.options, status=1)
    assert "web | the cause" in output and "web was not built" in output
    assert project.tags()["latest"] == digest
