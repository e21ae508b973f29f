"""Applications with the habits of popular images keep their data through everything that swarmlet does with it."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab import awkward_images
from lab.awkward_images import DATA, name_image
from lab.cluster import Cluster
from lab.upstream import Upstream
from lab.volumes import volume_cluster
from tests.system.databases import Stack, a_stack, output
from tests.system.life_cycle import SECRET, Application

pytestmark = [pytest.mark.full, pytest.mark.parts(2)]
SERVICES: dict[str, dict[str, Any]] = {
    "cloud": {},
    "distroless": {"read_only": True, "healthcheck": {"test": ["CMD", "/bin/notes", "list"], "interval": "1s"}},
    "search": {"environment": {"discovery.type": "single-node", "SEARCH_PASSWORD_FILE": SECRET}},
    "supervised": {"environment": {"PUID": "911"}},
}
RISKS = {"cloud": ["unsafe-rollback:shop"]}
"""Its old version refuses to start after the new one."""


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    with volume_cluster(None) as lab:
        awkward_images.publish_all(Upstream(lab))
        lab.start(timeout_s=60)
        yield lab


@pytest.fixture
def stack(hosts: Cluster, tmp_path: Path) -> Iterator[Stack]:
    yield from a_stack(hosts, tmp_path)


def deploy(stack: Stack, name: str) -> Application:
    service = {"image": name_image(name, 1), "volumes": [f"data:{DATA}"], **SERVICES[name]}
    application = Application(stack, service, "/bin/notes add NOTE", "/bin/notes list", {"replicas": 2})
    application.deploy()
    return application


@pytest.mark.parametrize("name", SERVICES)
def test_notes_outlast_a_move_a_restore_and_an_update(stack: Stack, name: str) -> None:
    application = deploy(stack, name)

    application.check_replica()
    application.check_backup("files")
    application.check_update(*RISKS.get(name, ()), image=name_image(name, 2))

    assert application.run("/bin/notes version") == ["2"]
    assert application.list_notes() == ["replicated", "saved", "updated"]


def test_move_needs_force_for_an_account_that_the_entry_point_has_not_added(stack: Stack) -> None:
    deploy(stack, "supervised")
    volume = stack.volume()
    stack.shell("app", "echo bob:x:1001:1001::/:/bin/sh >>/etc/passwd")
    stack.cli("restart", stack.name)  # so that the entry point is the last to write the file
    volume.wait_until_settled(replicas=1)

    refusal = stack.cli("volume", "move", volume.name, volume.others()[0].name, "--yes", check=False)

    assert refusal.returncode and "loses 1 file outside volumes" in output(refusal) and "/etc/passwd" in output(refusal)


def test_restore_of_a_volume_fails_if_its_service_does_not_start_unless_that_is_stopped(stack: Stack) -> None:
    deploy(stack, "cloud")
    name = stack.volume().name
    stack.cli("volume", "snapshot", name, "own")
    stack.shell("app", f"echo 9 >{DATA}/version")
    stack.cli("volume", "snapshot", name, "newer")

    failed = stack.cli("restore", "--volume", name, "--from", "newer", "--yes", check=False)

    assert failed.returncode == 1 and "but its services are not ready" in output(failed), output(failed)
    stack.cli("stop", stack.name)
    stack.cli("restore", "--volume", name, "--from", "own", "--yes")
