"""The same projects under Docker Compose and under swarmlet: their programs must observe the same.

`parity/projects/` has the projects, and `parity/differences.py` the differences that are intended.
"""

import json
import os
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import conda_tools
from lab.cluster import cluster
from lab.docker_engine import docker_engine
from lab.forges import Checkout
from lab.hosts import CONTAINERS_CONF, NamespaceHost
from lab.upstream import Upstream
from tests.system.parity.comparison import Comparison, Lab
from tests.system.parity.differences import find_problems
from tests.system.parity.images import Images
from tests.system.parity.journal import journal

pytestmark = pytest.mark.full
DISTRIBUTION_CONF = Path("/usr/share/containers/containers.conf")
MOVED_TAGS = ("missing:stable", "latest:latest", "always:stable", "unchanged:stable", "daily:stable", "every:stable")


def write_engine_settings(path: Path) -> Path:
    """Write the lab's Podman settings with the distribution's capabilities and sysctls, which users' hosts have."""
    shipped = tomllib.loads(DISTRIBUTION_CONF.read_text())["containers"]
    lines = [f"{key} = {json.dumps(value)}\n" for key, value in shipped.items() if key.startswith("default_")]
    path.write_text(CONTAINERS_CONF.replace("[engine]", f"{''.join(lines)}[engine]"))
    return path


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    if reason := conda_tools.why_unavailable("docker-compose"):
        pytest.skip(reason)
    with cluster(3, "podman") as hosts:
        settings = write_engine_settings(hosts.workspace.path / "containers.conf")
        for host in hosts.hosts:
            assert isinstance(host, NamespaceHost)
            host.engine_environment["CONTAINERS_CONF"] = str(settings)
        registry = Upstream(hosts).address
        with docker_engine(hosts.workspace, registry) as docker, journal(registry.partition(":")[0]) as (url, entries):
            hosts.start()
            yield Lab(hosts, docker, Images(registry, url), entries)
        assert hosts.stalls() == [], "no agent's event loop may stall"


@pytest.fixture
def project(lab: Lab, request: pytest.FixtureRequest) -> Iterator[Comparison]:
    """The project that the test is named after."""
    comparison = Comparison(lab, request.node.name.removeprefix("test_"))
    yield comparison
    comparison.remove()


def assert_only_explained_differences(project: Comparison) -> None:
    problems = list(find_problems(project.name, project.differences, project.warnings))
    assert not problems, "\n".join(problems)


def test_everyday(project: Comparison) -> None:
    project.deploy()
    project.edit()
    project.restart()
    project.run(["-e", "THEN=exit", "-e", "RELEASE=3", "--user", "root"], "web", "id", "var RELEASE", "ls /shared")

    assert project.observed["edit"]["web", "ls /shared"] == "db-ready migrated-1 migrated-2", "the programs do report"
    assert_only_explained_differences(project)


def test_process(project: Comparison) -> None:
    project.deploy()
    project.run(["-e", "THEN=exit", "--entrypoint", "program"], "image-defaults", "id", "pwd", "ls /declared")

    assert_only_explained_differences(project)


def test_storage(project: Comparison) -> None:
    for directory in project.directories:
        (directory / "prepared").mkdir()
        os.chown(directory / "prepared", 1000, 1000)
        # The edit deletes a file, which needs an approval unless Git has it.
        checkout = Checkout(directory, url="")
        checkout.git("add", "code")
        checkout.git("commit", "--message=Add the code")

    project.deploy()
    project.edit()
    project.restart()

    assert_only_explained_differences(project)


def test_inputs(project: Comparison, lab: Lab) -> None:
    for version in "12":
        lab.images.push(f"published:{version}", version)
    for directory in project.directories:
        os.chown(directory / "server.key", 999, 999)
        (directory / "server.key").chmod(0o600)

    project.deploy(forces_build=False)

    services = ("without-sources", "prefers-pull", "unpublished")
    assert [project.observed["deploy"][service, "var VERSION"] for service in services] == ["1", "2", "built"]
    assert project.observed["deploy"]["private-key", "owner /run/secrets/key"] == "999:999 600"
    assert_only_explained_differences(project)


def test_network(project: Comparison) -> None:
    project.deploy()

    assert_only_explained_differences(project)


def test_lifecycle(project: Comparison) -> None:
    project.deploy()
    project.edit()
    project.restart()

    assert_only_explained_differences(project)


def test_failures(project: Comparison) -> None:
    project.deploy("--detach")

    assert_only_explained_differences(project)


def test_images(project: Comparison, lab: Lab) -> None:
    for name in MOVED_TAGS:
        lab.images.push(name, "1")
    project.deploy()
    for name in MOVED_TAGS:
        lab.images.push(name, "2")
    project.edit()
    project.restart()
    project.pull()

    assert project.observed["edit"]["latest", "var VERSION"] == "1", "Docker keeps even `latest`"
    assert project.observed["pull"]["latest", "var VERSION"] == "2"
    assert_only_explained_differences(project)
