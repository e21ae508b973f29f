"""Tests for looking at host paths and reporting them."""

import asyncio
import threading
from pathlib import Path

from swarmlet._util.waiting import ChangeSignal
from swarmlet.features.volumes.mounts.host_paths import HostPathProber, PathState, list_devices, read_path_state
from swarmlet.model.host_devices import LISTED_PATHS_MAX, list_missing_devices
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.objects import Service
from swarmlet.model.observed import HostPathReport
from swarmlet.model.spec import Mount, MountKind, ServiceSpec, TaskTemplate
from swarmlet.model.transaction import Delete, Transaction, put
from tests.cluster.in_process_nodes import running_nodes, until


def test_path_states(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "file").touch()

    assert [read_path_state(str(tmp_path / name)) for name in (".", "file", "empty", "absent", "file/below")] == [
        *(PathState.HAS_CONTENT, PathState.HAS_CONTENT, PathState.EMPTY, PathState.MISSING, PathState.MISSING)
    ]


def test_device_is_missing_only_if_its_directory_was_listed_in_full(tmp_path: Path) -> None:
    disks = [f"/dev/disk/by-id/{number}" for number in range(LISTED_PATHS_MAX)]
    present = ["/dev/sda", "/dev/tty1", "/dev/dri/card0", "/dev/mapper/data", *disks]
    for path in [*present, "/dev/\udcff"]:
        Path(f"{tmp_path}{path}").parent.mkdir(parents=True, exist_ok=True)
        Path(f"{tmp_path}{path}").touch()
    missing = ["/dev/sdb", "/dev/ttyUSB0", "/dev/dri/card1", "/dev/bus/usb/001/002"]
    unknown = ["/dev/tty2", "/dev/mapper/other", "/dev/disk/by-id/other"]

    listing = list_devices(str(tmp_path))

    assert list_missing_devices([*present, *missing, *unknown], listing) == missing
    assert listing == ["/dev/", "/dev/disk", "/dev/dri", "/dev/mapper", "/dev/sda", "/dev/dri/", "/dev/dri/card0"]


async def test_hung_path_is_unknown_and_holds_one_thread() -> None:
    released, reads = threading.Event(), list[str]()

    def read(path: str) -> PathState:
        reads.append(path)
        released.wait()
        return PathState.EMPTY

    prober = HostPathProber(read, timeout_s=0.01)
    try:
        assert [await prober.probe("/nfs") for _ in range(3)] == [PathState.UNKNOWN] * 3
        await until(lambda: reads == ["/nfs"])
    finally:
        released.set()


async def test_paths_are_reported_only_while_a_service_needs_them(tmp_path: Path) -> None:
    paths = {str(tmp_path): True, str(tmp_path / "absent"): False}
    template = TaskTemplate(image="db", mounts=tuple(Mount(kind=MountKind.BIND, source=at, target=at) for at in paths))
    spec = ServiceSpec(name="db", template=template)
    service = Service(id=ServiceId("s.db"), stack=StackName("s"), spec=spec, revision=template.revision())
    devices: list[str] = []
    reports: list[HostPathReport | None] = []
    async with running_nodes(tmp_path, 1) as cluster:
        consensus = (await cluster.led()).consensus
        changed: ChangeSignal = consensus.replica.changed
        running = asyncio.create_task(
            HostPathProber(read_path_state).report(
                lambda: consensus.replica.state, changed, reports.append, lambda: devices
            )
        )
        await consensus.submit(Transaction((), (put(service.key, service),)))
        await until(lambda: reports == [HostPathReport(has_content=paths)])
        await consensus.submit(Transaction((), (Delete(service.key),)))
        await until(lambda: reports[1:] == [None])
        devices.append("/dev/")
        await consensus.submit(Transaction((), (put(service.key, service),)))
        await until(lambda: reports[-1] == HostPathReport(has_content={"/dev/": True, **paths}))
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
