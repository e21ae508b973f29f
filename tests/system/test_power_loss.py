"""The lab's power cuts, on which every test of durability relies."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import disk, image
from lab.cluster import Cluster, cluster
from lab.hosts import BOOT_ID
from lab.loop_disk import why_no_loop_disks
from lab.workspace import loop_devices, run
from tests.system.databases import host_of

ROWS = b"rows\n" * 1000


@pytest.fixture(scope="module")
def hosts() -> Iterator[Cluster]:
    """Two hosts without agents. The second has a copy of the first one's mounts, like every neighbour."""
    if reason := why_no_loop_disks():
        pytest.skip(reason)
    with cluster(2, can_lose_power=True) as lab:
        disk.mount(lab.agents[0], 64)
        yield lab
    assert loop_devices(lab.workspace.path) == {}
    assert not lab.workspace.path.exists()


def read_or_nothing(file: Path) -> bytes:
    return file.read_bytes() if file.exists() else b""


def test_cut_keeps_synced_writes_and_drops_the_others(hosts: Cluster) -> None:
    agent = hosts.agents[0]
    host = host_of(agent)
    directories = (host.srv, agent.data_directory)
    for directory in directories:
        with (directory / "synced").open("wb", buffering=0) as file:
            file.write(ROWS)
            os.fsync(file.fileno())
    host.cut()  # or the cut would take long enough for a neighbour's sync(2) to save the next files
    for directory in directories:
        (directory / "unsynced").write_bytes(ROWS)

    host.cut_disks()
    host.power_off()
    host.power_on()

    for directory in directories:
        assert read_or_nothing(directory / "synced") == ROWS
        assert read_or_nothing(directory / "unsynced") == b""


def test_host_and_its_containers_get_a_new_boot_id(hosts: Cluster) -> None:
    host = host_of(hosts.agents[1])
    before = run(*host.enter_mounts(), "cat", f"/{BOOT_ID}")

    host.power_off()
    host.power_on()

    after = run(*host.enter_mounts(), "cat", f"/{BOOT_ID}")
    assert after != before
    for options in ((), ("--uidmap=0:100000:65536",)):
        assert run(*host.podman(), "run", "--network=none", *options, image.NAME, "cat", f"/{BOOT_ID}") == after


def test_host_without_a_disk_does_not_return_from_a_cut() -> None:
    with cluster(1) as lab:
        lab.hosts[0].power_off()
        with pytest.raises(RuntimeError, match="can_lose_power"):
            lab.hosts[0].power_on()
