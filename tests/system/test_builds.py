"""Builds with real engines: a node, Podman and its remote client, and Docker with each of its image stores."""

import gzip
import hashlib
import io
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import tarfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from lab import image
from lab.base_images import publish
from lab.cluster import SWARMLET, Cluster, cluster, eventually
from lab.distribution import CantBeHad
from lab.docker_engine import STORES, DockerEngine, docker_engine
from lab.hosts import NamespaceHost
from lab.terminal import at_a_terminal
from lab.upstream import Upstream
from lab.workspace import run
from swarmlet.api.queries import StackQuery
from swarmlet.client import ApiClient
from swarmlet.features.images.client.protocol import Repository
from swarmlet.features.images.client.push import list_blobs
from swarmlet.features.images.endpoints import GET_IMAGE, LIST_IMAGES, ImageQuery

pytestmark = pytest.mark.full
BASE = f"FROM localhost/{image.NAME}\n"
PODMAN_ENGINES = ["node", "podman", "podman-remote"]
DOCKER_ENGINES = [f"docker-{store}" for store in STORES]
ENGINES = ["node", "podman", *DOCKER_ENGINES]
METADATA = "169.254.169.254"
ARGUMENT, FILE_SECRET, SHELL_SECRET = 'arg "value" $4711', "file-secret-4712", "shell-secret-4713"
_STACK_NUMBERS = count()


@pytest.fixture(scope="module")
def lab() -> Iterator[tuple[Cluster, Upstream]]:
    with cluster(1, "podman") as started:
        hub = Upstream(started)
        publish(hub, "library/nginx:alpine", ("amd64", "arm64"))
        publish(hub, "acme/base:latest")
        started.start("--set", "images.build_memory=64MiB", "--set", "images.build_cpus=0.5")
        yield started, hub


@pytest.fixture(scope="module")
def hosts_lab(lab: tuple[Cluster, Upstream]) -> Cluster:
    return lab[0]


@pytest.fixture(scope="module")
def hub(lab: tuple[Cluster, Upstream]) -> Upstream:
    return lab[1]


@pytest.fixture(scope="module")
def start_docker(hosts_lab: Cluster, hub: Upstream) -> Iterator[Callable[[str], DockerEngine]]:
    """Start one engine for each store, with the demo image, when it is first needed."""

    @cache
    def start(store: str) -> DockerEngine:
        try:
            engine = cleanup.enter_context(docker_engine(hosts_lab.workspace, hub.address, store))
        except CantBeHad as reason:
            pytest.skip(str(reason))
        engine.docker("load", "--input", str(hosts_lab.workspace.path / "saved-image.tar"))
        assert ("containerd.snapshotter" in engine.docker("info")) == (store == "containerd")
        return engine

    with ExitStack() as cleanup:
        yield start


class Project:
    """A Compose project with a stack of its own, and the commands that build it with one engine."""

    def __init__(self, lab: Cluster, folder: Path, engine: str) -> None:
        self.agent, host = lab.agents[0], lab.hosts[0]
        assert isinstance(host, NamespaceHost)
        self.host, self.stack = host, f"shop{next(_STACK_NUMBERS)}"
        self.folder, self.options = folder / self.stack, ["--remote"] * (engine == "node")
        self.folder.mkdir()
        podman = host.podman() if engine == "podman-remote" else [*host.enter(), *host.local_podman()]
        podman[podman.index("podman")] = shutil.which("podman") or ""
        (folder / "podman").write_text(f'#!/bin/sh\nexec {shlex.join(podman)} "$@"\n')
        (folder / "podman").chmod(0o755)
        self.environment = (
            os.environ
            | self.agent.environment
            | {
                "SWARMLET_ADDR": f"unix://{self.agent.socket}",
                "SWARMLET_BUILD_ENGINE": engine.partition("-")[0],
                "CONTAINERS_CONF": str(host.directory / "containers.conf"),
                "PATH": f"{folder}:{os.environ['PATH']}",
            }
        )

    def write(self, steps: str, build: dict[str, Any] | None = None, **top_level: Any) -> None:
        """Write the service `web`, which starts from the demo image unless the steps have a first line for that."""
        web = {"build": build or ".", "command": ["counter"]}
        self.put("compose.yaml", json.dumps({**top_level, "services": {"web": web, **top_level.get("services", {})}}))
        self.put("Dockerfile", steps if steps.startswith(("FROM", "#")) else BASE + steps)

    def put(self, name: str, text: str) -> None:
        (self.folder / name).parent.mkdir(exist_ok=True)
        (self.folder / name).write_text(text)

    def cli(self, *arguments: str, status: int = 0) -> str:
        done = subprocess.run(
            [SWARMLET, *arguments],
            cwd=self.folder,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        assert done.returncode == status, done.stderr + done.stdout
        return done.stderr + done.stdout

    def deploy_with_log(self, *options: str) -> str:
        """Return the output of a deploy, and the log of its deployment, which has that of the builds."""
        output = self.cli("deploy", *options)
        number = max(view["number"] for view in self.agent.get(f"/v1/stacks/{self.stack}/deployments")["items"])
        lines = self.agent.get(f"/v1/stacks/{self.stack}/deployments/{number}/log")["lines"]
        return output + "".join(f"{line['text']}\n" for line in lines)

    def build(self, status: int = 0) -> str:
        return self.cli("image", "build", *self.options, status=status)

    def tags(self) -> dict[str, str]:
        views = self._client().call(LIST_IMAGES, query=StackQuery(stack=self.stack))
        return {view.tag: view.digest for view in views if view.tag and view.repository.endswith("/web")}

    def platforms(self) -> list[str]:
        return self._client().call(GET_IMAGE, query=ImageQuery(name=f"{self._repository().name}:latest")).platforms

    def manifest(self, digest: str = "") -> Any:
        return json.loads(self._repository().read_manifest(digest or self.tags()["latest"]))

    def read_image(self, digest: str = "") -> tuple[bytes, dict[str, bytes]]:
        """Return the newest build's configuration, and the files that it adds to busybox."""
        config, *layers = (b"".join(self._repository().read_blob(blob)) for blob in list_blobs(self.manifest(digest)))
        diff_ids = [f"sha256:{hashlib.sha256(gzip.decompress(layer)).hexdigest()}" for layer in layers]
        assert diff_ids == json.loads(config)["rootfs"]["diff_ids"]
        files = {}
        for layer in layers[1:]:
            with tarfile.open(fileobj=io.BytesIO(layer)) as archive:
                readers = {member.name: member.isreg() and archive.extractfile(member) for member in archive}
                files |= {name: reader.read() if reader else b"" for name, reader in readers.items()}
        return config, files

    def _client(self) -> ApiClient:
        return ApiClient(f"unix://{self.agent.socket}")

    def _repository(self) -> Repository:
        return Repository(self._client(), f"swarmlet.internal/{self.stack}/web")


@pytest.fixture
def project(request: pytest.FixtureRequest, hosts_lab: Cluster, tmp_path: Path) -> Project:
    engine = getattr(request, "param", "node")
    created = Project(hosts_lab, tmp_path, engine)
    if engine in DOCKER_ENGINES:
        created.environment |= request.getfixturevalue("start_docker")(engine.removeprefix("docker-")).environment
    return created


def test_deploy_rolls_out_only_changed_sources(hosts_lab: Cluster, project: Project) -> None:
    def running() -> list[tuple[str, str]]:
        return [(task["id"], task["image"]) for task in hosts_lab.tasks(f"{project.stack}.web")]

    project.write("COPY page /www/page")
    project.put("page", "old")
    assert "web: would be built from ." in project.cli("plan") and project.tags() == {}
    project.cli("deploy", "--remote")
    first = running()

    again = project.deploy_with_log("--remote")
    assert "the sources are unchanged" in again and "nothing changed" in again
    project.put("README", "not in the image")
    assert "nothing changed" in project.cli("deploy", "--remote") and running() == first

    project.put("page", "new")
    project.cli("deploy", "--remote")
    assert running()[0][1] == f"swarmlet.internal/{project.stack}/web:latest@{project.tags()['latest']}" != first[0][1]
    assert len(project.tags()) == 2
    project.cli("rollback", f"{project.stack}.web")
    assert running()[0][1] == first[0][1]


@pytest.mark.parametrize("project", ["node", "podman"], indirect=True)
def test_services_with_the_same_build_share_it(project: Project) -> None:
    def service(secret: str) -> dict[str, Any]:
        return {"build": {"context": ".", "secrets": [{"source": secret, "target": "key"}]}, "command": ["counter"]}

    services = {"web": service("first"), "worker": service("first"), "other": service("second")}
    secrets = {"first": {"file": "first"}, "second": {"file": "second"}}
    project.write("COPY page /www/page", services=services, secrets=secrets)
    for name in ("page", *secrets):
        project.put(name, f"the text of {name}")

    output = project.deploy_with_log(*project.options)

    assert set(re.findall(r"^(\w+): building for", output, re.MULTILINE)) == {"web", "other"}
    assert "worker | " not in output and "worker: same build as web" in output
    worker = f"swarmlet.internal/{project.stack}/worker"
    assert project.tags()["latest"] in project.cli("image", "inspect", f"{worker}:latest")
    assert project.deploy_with_log(*project.options).count("the sources are unchanged") == 3


@pytest.mark.parametrize("project", ["podman"], indirect=True)
def test_deploy_shows_the_build_and_the_push_on_a_terminal(project: Project) -> None:
    project.write("COPY page /www/page")
    project.put("page", "old")
    command: list[str | Path] = ["env", "--chdir", project.folder, "TERM=xterm", "NO_COLOR=1", SWARMLET, "deploy"]

    with at_a_terminal(command, project.environment) as terminal:
        for shown in (
            "web +building .*with podman",
            r"web +building \| ",
            "✔ web +built and pushed",
            "✔ web +1/1 healthy",
        ):
            terminal.expect(shown, 120)


@pytest.mark.parametrize("project", [*PODMAN_ENGINES, *DOCKER_ENGINES], indirect=True)
def test_changed_file_under_a_bind_mount_is_not_cached(project: Project) -> None:
    """containers/buildah#5400"""
    project.write("RUN --mount=type=bind,source=f,target=/f cat /f >/out")
    for argument in ("old", "new"):
        project.put("f", argument)
        os.utime(project.folder / "f", (1, 1))
        project.build()
        assert project.read_image()[1]["out"] == argument.encode()
    digest = project.tags()["latest"]
    project.put("other", "")
    project.build()
    assert project.tags()["latest"] == digest


@pytest.mark.parametrize("step", ["RUN <<E\necho {} >/out\nE\n", "COPY <<E /out\n{}\nE\n"], ids=["run", "copy"])
@pytest.mark.parametrize("project", ENGINES, indirect=True)
def test_changed_heredoc_is_not_cached(project: Project, step: str) -> None:
    """containers/buildah#5656. Podman 4.3 has no heredocs, and must not produce an image."""
    is_docker = project.environment["SWARMLET_BUILD_ENGINE"] == "docker"
    if not is_docker and run("podman", "--version").startswith("podman version 4.3."):
        project.write(step.format("old"))
        assert "use Docker with buildx" in project.build(status=1) and project.tags() == {}
        return
    for argument in ("old", "new"):
        project.write("ARG A=1\n" + step.format(argument))
        project.build()
        assert project.read_image()[1]["out"] == f"{argument}\n".encode()


def read_stored_files(project: Project) -> list[bytes]:
    """Return the contents of the agent's files and logs."""
    stored = [path for path in project.agent.data_directory.rglob("*") if path.is_file()]
    return [path.read_bytes() for path in (*stored, *project.host.directory.glob("*.log"))]


@pytest.mark.parametrize("ignored", ["", "*\n!app"], ids=["podman-28334", "podman-25314"])
@pytest.mark.parametrize("project", [*PODMAN_ENGINES, "docker-containerd"], indirect=True)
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
    assert output.count(" is (hidden)\n") == 3
    logs = eventually("no file is renamed while they are read", lambda: read_stored_files(project))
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


def test_build_arguments_come_from_stored_variables(project: Project) -> None:
    project.write("ARG A B\nRUN echo $A $B >/out", {"args": ["A", "B=${STORED}"]})
    project.cli("env", "set", "--stack", project.stack, "A=bare", "STORED=interpolated")

    project.build()

    assert project.read_image()[1]["out"] == b"bare interpolated\n"


@pytest.mark.parametrize("project", DOCKER_ENGINES, indirect=True)
def test_docker_keeps_only_the_newest_build_and_the_tagged_ones(project: Project) -> None:
    def docker(*arguments: str) -> list[str]:
        return run("sh", "-c", shlex.join(("docker", *arguments)), env=project.environment).split()

    def build(text: str) -> set[str]:
        project.put("page", text)
        project.build()
        return set(docker("images", "--all", "--quiet"))

    project.write("COPY page /www/page")
    build("tagged")
    docker("tag", f"swarmlet.internal/{project.stack}/web:{project.platforms()[0].replace('/', '-')}", "mine:1")
    ids_before = build("replaced")

    assert len(build("newest")) == len(ids_before) and docker("images", "--quiet", "mine:1")
    assert b"build-cache" not in project.read_image()[0]


def test_stacks_share_no_cache_on_a_node(hosts_lab: Cluster, project: Project, tmp_path: Path) -> None:
    other = Project(hosts_lab, tmp_path, "node")
    for stack in (project, other):
        stack.write(
            "RUN --mount=type=cache,target=/c ls /c >/out; echo >/c/left; cat /proc/sys/kernel/random/uuid >/id"
        )
        stack.build()

    assert other.read_image()[1]["out"] == b""
    assert other.read_image()[1]["id"] != project.read_image()[1]["id"]


def test_build_on_a_node_needs_its_own_permission(hosts_lab: Cluster, project: Project) -> None:
    def use_token(name: str, role: str, *options: str) -> None:
        token = project.agent.cli("auth", "token", name, "--role", role, *options).stdout.strip()
        project.environment["SWARMLET_TOKEN"] = token

    project.write("COPY Dockerfile /")
    use_token("operator", "operator")
    assert "lacks the permission 'build'" in project.build(status=1)
    use_token("elsewhere", "deployer", "--stack", "bank", "--allow", "build")
    assert f"lacks the permission 'deploy' in the stack '{project.stack}'" in project.build(status=1)
    use_token("builder", "deployer", "--stack", project.stack, "--allow", "build")
    project.build()


def test_step_that_podman_kills_by_mistake_runs_again(project: Project) -> None:
    project.write(f"RUN echo started {os.getpid()}; sleep 5; true")
    argv = [SWARMLET, "image", "build", "--remote"]
    with subprocess.Popen(argv, cwd=project.folder, env=project.environment, stderr=subprocess.PIPE) as process:
        assert f"web | started {os.getpid()}\n".encode() in (process.stderr or ())
        pid = int(run("pgrep", "--full", f"^/bin/sh -c echo started {os.getpid()};"))
        while not Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"buildah-oci-runtime"):
            pid = int(run("ps", "-o", "ppid=", str(pid)))
        os.kill(pid, signal.SIGKILL)  # as the kernel does when Podman's thread ends
        output = process.communicate()[1].decode()

    assert process.returncode == 0 and "so it runs again" in output, output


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


@pytest.mark.parametrize("project", ENGINES, indirect=True)
def test_several_platforms_give_an_index(project: Project) -> None:
    project.write("", {"platforms": ["linux/amd64", "linux/arm64"], "dockerfile_inline": "FROM scratch\nCOPY . /"})

    project.build()

    children = project.manifest()["manifests"]
    assert [child["platform"]["architecture"] for child in children] == ["amd64", "arm64"]
    assert children[0]["digest"] != children[1]["digest"]


@pytest.mark.parametrize("project", [*PODMAN_ENGINES, *DOCKER_ENGINES], indirect=True)
def test_options_apply_and_failures_stop_the_deploy(project: Project) -> None:
    stages = f"AS desired\nARG N\nHEALTHCHECK CMD true\nCOPY . /c\nRUN echo ${{#N}} >/out\n{BASE}RUN false"
    project.write("", {"target": "desired", "args": {"N": ARGUMENT.replace("$", "$$")}, "labels": {"a": "b c"}})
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
    assert re.search(r"web \| (#[\d. ]+)?the cause", output) and "web was not built" in output
    assert project.tags()["latest"] == digest


DOCKER_INIT = """\
# syntax=docker/dockerfile:1
ARG VERSION=0
FROM --platform=$BUILDPLATFORM nginx:${VERSION} AS build
ARG TARGETARCH
WORKDIR /src
RUN --mount=type=cache,target=/root/.cache/pip,sharing=locked \\
    --mount=type=bind,source=requirements.txt,target=requirements.txt \\
    echo $(cat /origin requirements.txt) for $TARGETARCH >/made
FROM nginx:${VERSION} AS final
COPY --link --from=build /made /out
COPY --chmod=750 --chown=nobody . /app
USER 65534
"""


@pytest.mark.parametrize("project", ENGINES, indirect=True)
def test_dockerfile_of_docker_init_builds(project: Project) -> None:
    project.write(DOCKER_INIT, {"args": {"VERSION": "alpine"}})
    project.put("requirements.txt", "flask")
    project.put(".dockerignore", "*\n!*.txt")
    if project.environment["SWARMLET_BUILD_ENGINE"] == "docker":
        # No distribution packages that frontend. Docker must ask for it, and then gets to use its built-in one.
        assert "docker.io/docker/dockerfile:1" in project.build(status=1)
        project.put("Dockerfile", DOCKER_INIT.partition("\n")[2])

    project.build()

    files = project.read_image()[1]
    assert files["out"] == b"library/nginx:alpine amd64 flask for amd64\n"
    assert [name for name in files if name.startswith("app/")] == ["app/requirements.txt"]


@pytest.mark.parametrize(
    "project",
    [pytest.param(name, marks=[pytest.mark.cluster] * (name == "docker-containerd")) for name in ENGINES],
    indirect=True,
)
def test_base_image_comes_from_its_service_and_not_from_the_hub(project: Project) -> None:
    base = {"build": "base", "image": "acme/base", "profiles": ["build"]}
    project.write("FROM docker.io/acme/base\nCOPY . /app\nRUN cat /origin /own >/out", services={"base": base})
    project.put(".dockerignore", "base")
    project.put("base/Dockerfile", "FROM nginx:alpine\nCOPY own /")

    for argument in ("old", "new"):
        project.put("base/own", argument)
        project.cli("deploy", "--detach", *project.options)
        files = project.read_image()[1]
        assert files["out"] == f"library/nginx:alpine amd64\n{argument}".encode()

    assert {name for name in files if name.startswith("app/")} == {"app/Dockerfile", "app/compose.yaml"}
    assert "nothing changed" in project.cli("deploy", *project.options)


@pytest.mark.parametrize("project", ENGINES, indirect=True)
def test_additional_contexts_are_used_and_fingerprinted(project: Project) -> None:
    contexts = {"parent": "service:base", "files": "../files", "tools": "docker-image://acme/base"}
    steps = "FROM parent\nCOPY --from=tools /origin /tools\nCOPY --from=files / /copied/\n"
    steps += "RUN --mount=type=bind,from=files,target=/m cat /own /tools /m/f >/out"
    base = {"build": {"dockerfile_inline": "FROM nginx:alpine\nRUN echo mine >/own"}, "profiles": ["build"]}
    project.write(steps, {"additional_contexts": contexts}, services={"base": base})

    for argument in ("old", "new"):
        project.put("../files/f", argument)
        project.cli("deploy", "--detach", *project.options)
        files = project.read_image()[1]
        assert files["out"] == f"mine\nacme/base:latest amd64\n{argument}".encode()
        assert {name: files[name] for name in files if name.startswith("copied/")} == {"copied/f": argument.encode()}

    digest = project.tags()["latest"]
    project.cli("image", "build", "--pull", *project.options)
    assert project.tags()["latest"] == digest


def test_base_images_that_form_a_cycle_are_rejected(project: Project) -> None:
    base = {"build": {"dockerfile_inline": f"FROM {project.stack}-web"}, "image": "acme/base"}
    project.write("FROM acme/base", services={"base": base})

    assert "its base images lead back to web" in project.build(status=1)


@pytest.mark.parametrize("project", ["podman", *DOCKER_ENGINES], indirect=True)
def test_cross_compilation_gets_each_base_image_for_its_platform(project: Project, hub: Upstream) -> None:
    publish(hub, "acme/cross:alpine", ("amd64", "arm64"))  # not nginx, since the node shares this Podman's images
    steps = DOCKER_INIT.replace("# syntax", "# no syntax").replace("nginx", "acme/cross")
    project.write(steps, {"args": {"VERSION": "alpine"}, "platforms": ["linux/amd64", "linux/arm64"]})
    project.put("requirements.txt", "flask")

    project.build()
    project.build()  # Podman now has the other platform under the base image's name

    for child, architecture in zip(project.manifest()["manifests"], ("amd64", "arm64"), strict=True):
        files = project.read_image(child["digest"])[1]
        assert files["origin"] == f"acme/cross:alpine {architecture}\n".encode()
        assert files["out"] == f"acme/cross:alpine amd64 flask for {architecture}\n".encode()


@pytest.mark.parametrize("project", ENGINES, indirect=True)
def test_platform_that_cannot_be_built_gives_the_fix(project: Project, hub: Upstream) -> None:
    publish(hub, f"acme/{project.stack}:latest", ("amd64", "arm64"))
    project.write(f"FROM acme/{project.stack}\nRUN true", {"platforms": ["linux/amd64", "linux/arm64"]})

    fix = "no voter has that architecture" if project.options else "install qemu-user-static"
    assert fix in project.build(status=1) and project.tags() == {}


@pytest.mark.parametrize("project", ["podman", *DOCKER_ENGINES], indirect=True)
def test_base_image_of_another_platform_is_not_relabelled(project: Project) -> None:
    project.write("FROM acme/base\nCOPY Dockerfile /", {"platforms": ["linux/arm64"]})

    assert "linux/arm64" in project.build(status=1).splitlines()[-1] and project.tags() == {}


@pytest.mark.parametrize("project", ["podman", "docker-containerd"], indirect=True)
def test_push_from_an_engine_keeps_all_platforms(project: Project) -> None:
    engine, name = project.environment["SWARMLET_BUILD_ENGINE"], f"example.org/{project.stack}:1"
    project.write("FROM scratch\nCOPY Dockerfile /")
    options = ("--platform=linux/amd64,linux/arm64", "--tag" if engine == "docker" else "--manifest", name)
    run(engine, "build", "--no-cache", *options, str(project.folder), env=project.environment)

    project.cli("image", "push", f"{engine}:{name}", f"{project.stack}/web")

    assert project.platforms() == ["linux/amd64", "linux/arm64"]


@pytest.mark.parametrize("project", ["docker-containerd"], indirect=True)
def test_push_of_a_partly_pulled_image_keeps_the_pulled_platforms(project: Project, hub: Upstream) -> None:
    publish(hub, "acme/many:latest", ("amd64", "arm64", "s390x"))
    for platform in ("linux/amd64", "linux/arm64"):
        run("docker", "pull", f"--platform={platform}", "acme/many", env=project.environment)

    project.cli("image", "push", "docker:acme/many", f"{project.stack}/web")

    assert project.platforms() == ["linux/amd64", "linux/arm64"]


def test_podman_on_a_node_contacts_no_registry(project: Project, hub: Upstream) -> None:
    for name in ("from", "copy", "mount"):
        publish(hub, f"acme/{name}:latest", has_history=False)
    steps = "FROM acme/from\nCOPY --from=acme/copy /origin /c\nRUN --mount=type=bind,from=acme/mount,target=/m "
    project.write(steps + "cat /origin /c /m/origin >/out")
    hub.stop()
    try:
        assert "acme/copy" in project.build(status=1).splitlines()[-1]
    finally:
        hub.start()

    output = project.build()

    assert project.read_image()[1]["out"].split()[::2] == [
        b"acme/from:latest",
        b"acme/copy:latest",
        b"acme/mount:latest",
    ]
    assert "Trying to pull" not in output


def test_node_refuses_a_base_image_whose_trigger_downloads(project: Project, hub: Upstream) -> None:
    publish(hub, "acme/hostile:latest", OnBuild=[f"ADD http://{METADATA}/credentials /"])
    project.write("FROM acme/hostile")

    assert "has ONBUILD with ADD" in project.build(status=1)


def test_step_on_a_node_cannot_reach_the_metadata_service(hosts_lab: Cluster, project: Project) -> None:
    cloud, host, ordinary = f"{project.host.namespace}m", project.host.enter(), "192.0.2.2"
    hosts_lab.workspace.record("netns", name=cloud)
    run("ip", "netns", "add", cloud)
    run(*host, "ip", "link", "add", "cloud", "up", "type", "veth", "peer", "name", "eth0", "netns", cloud)
    run(*host, "sh", "-ec", f"ip address add 192.0.2.1/24 dev cloud; ip route add {METADATA} via {ordinary}")
    setup = f"ip link set eth0 up; ip address add {ordinary}/24 dev eth0; ip address add {METADATA} dev eth0"
    enter = ["nsenter", f"--net=/run/netns/{cloud}"]
    run(*enter, "sh", "-ec", setup)
    project.put("page", "secret")
    hosts_lab.workspace.spawn(
        [*enter, str(image.BUSYBOX), "httpd", "-f", "-h", str(project.folder)], project.folder / "../log"
    )
    fetch = [*host, str(image.BUSYBOX), "wget", "-qO-", f"http://{METADATA}/page"]
    eventually("the node itself reaches it", lambda: run(*fetch, check=False) == "secret")
    steps = (f"RUN busybox timeout 3 wget -qO- http://{name}/page >/{name}; true" for name in (ordinary, METADATA))
    project.write("\n".join(steps))

    project.build()

    files = project.read_image()[1]
    assert (files[ordinary], files[METADATA]) == (b"secret", b"")


def test_node_checks_where_a_base_image_comes_from(hosts_lab: Cluster, project: Project, tmp_path: Path) -> None:
    other = Project(hosts_lab, tmp_path, "node")
    other.write("COPY Dockerfile /")
    other.build()
    project.write(f"FROM swarmlet.internal/{other.stack}/web")
    project.build()
    options = ("--role", "deployer", "--stack", project.stack, "--allow", "build")
    project.environment["SWARMLET_TOKEN"] = project.agent.cli("auth", "token", project.stack, *options).stdout.strip()
    assert "is another stack's" in project.build(status=1)

    project.agent.cli("policy", "set", "--stack", project.stack, "--registry", "example.org")
    project.write("FROM nginx:alpine")
    assert "names no allowed registry" in project.build(status=1)


def test_cluster_with_two_architectures(tmp_path: Path) -> None:
    """The second node only claims to be arm64, so that its Podman's images come out as amd64."""
    (tmp_path / "sitecustomize.py").write_text("import platform\nplatform.machine = lambda: 'aarch64'\n")
    with cluster(2, "podman") as mixed:
        publish(Upstream(mixed), "library/nginx:alpine", ("amd64", "arm64"))
        mixed.agents[1].environment["PYTHONPATH"] = str(tmp_path)
        mixed.start()
        project = Project(mixed, tmp_path, "podman")
        eventually("both can build", lambda: len(project.agent.get("/v1/status")["builders"]) == 2)
        project.write("RUN echo >/out")
        assert "building for linux/arm64 on node2" in project.cli("image", "build", "--remote")
        assert isinstance(mixed.hosts[1], NamespaceHost)
        assert project.stack in run(*mixed.hosts[1].podman(), "images", "--all", "--format", "{{.Labels}}")

        # The engine fails once as if it had no emulator.
        project.write("FROM nginx:alpine\nCOPY Dockerfile /")
        wrapper = (tmp_path / "podman").read_text()
        refusal = 'case "$*" in build*platform=linux/arm64*) echo exec format error; exit 1; esac\nexec'
        (tmp_path / "podman").write_text(wrapper.replace("exec", refusal, 1))
        assert "web cannot run on the nodes with linux/arm64" in project.cli("deploy", "--detach")
        digest = project.tags()["latest"]
        again = project.deploy_with_log("--detach")
        assert "linux/amd64 with" not in again and "web cannot run on" in again and project.tags()["latest"] == digest

        (tmp_path / "podman").write_text(wrapper)
        assert "linux/amd64 with" not in project.deploy_with_log("--detach")
        assert project.platforms() == ["linux/amd64", "linux/arm64"]
        assert project.manifest()["manifests"][0]["digest"] == digest
        assert "the sources are unchanged" in project.deploy_with_log("--detach")
