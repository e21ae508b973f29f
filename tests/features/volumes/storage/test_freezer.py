"""A freeze stops real processes, and ends whatever happens to those who hold it."""

import asyncio
import os
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.cluster import eventually
from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.storage.store import VolumeStore

pytestmark = pytest.mark.root

CGROUPS = Path("/sys/fs/cgroup")
HIERARCHIES = [path for path in (CGROUPS / "freezer", CGROUPS / "unified", CGROUPS) if (path / "cgroup.procs").exists()]
AGENT = """
import asyncio, math, pathlib, sys
from swarmlet.features.volumes.storage.store import VolumeStore

async def work():
    print("frozen", flush=True)
    await asyncio.sleep(600)

asyncio.run(VolumeStore(pathlib.Path(sys.argv[1])).freezer.run_frozen([sys.argv[2]], work, lambda: math.inf))
"""


class Writer:
    """A process in a cgroup of its own that keeps appending to a file."""

    def __init__(self, cgroup: Path, file: Path) -> None:
        self.cgroup, self._file = str(cgroup), file

    @property
    def size_bytes(self) -> int:
        return self._file.stat().st_size

    def wait_until_writing(self) -> None:
        before = self.size_bytes
        eventually("it writes", lambda: self.size_bytes > before, 60)


@pytest.fixture(params=HIERARCHIES, ids=lambda path: path.name)
def writer(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Writer]:
    cgroup, file = request.param / f"libpod-{secrets.token_hex(32)}", tmp_path / "log"
    cgroup.mkdir()
    file.touch()
    code = f"import time\nwhile True: open({str(file)!r}, 'a').write('x'); time.sleep(0.001)"
    with subprocess.Popen([sys.executable, "-c", code]) as process:
        (cgroup / "cgroup.procs").write_text(str(process.pid))
        yield Writer(cgroup, file)
        if (state := cgroup / "freezer.state").exists():
            state.write_text("THAWED")
        process.kill()
    cgroup.rmdir()


async def test_nothing_is_written_during_a_freeze(store: VolumeStore, writer: Writer) -> None:
    store.directory.mkdir()
    await asyncio.to_thread(writer.wait_until_writing)

    async def work() -> None:
        before = writer.size_bytes
        await asyncio.sleep(0.2)
        assert writer.size_bytes == before

    await store.freezer.run_frozen([writer.cgroup], work, lambda: time.monotonic() + 60)

    await asyncio.to_thread(writer.wait_until_writing)


async def test_work_that_outlasts_its_freeze_is_cancelled(store: VolumeStore, writer: Writer) -> None:
    store.directory.mkdir()
    end = time.monotonic() + 2

    with pytest.raises(StorageError, match=r"thawed before|did not freeze in time"):
        await store.freezer.run_frozen([writer.cgroup], asyncio.Event().wait, lambda: end)

    await asyncio.to_thread(writer.wait_until_writing)


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP], ids=["dies", "hangs"])
def test_a_freeze_ends_without_the_agent(tmp_path: Path, writer: Writer, number: int) -> None:
    with subprocess.Popen([sys.executable, "-c", AGENT, tmp_path, writer.cgroup], stdout=subprocess.PIPE) as agent:
        assert agent.stdout is not None and agent.stdout.readline() == b"frozen\n"
        try:
            agent.send_signal(number)
            writer.wait_until_writing()
        finally:
            agent.kill()


async def test_the_next_agent_thaws_what_a_killed_helper_has_left(store: VolumeStore, writer: Writer) -> None:
    store.directory.mkdir()
    command = [sys.executable, "-c", AGENT, str(store.directory), str(writer.cgroup)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as agent:  # noqa: ASYNC220
        assert agent.stdout is not None and agent.stdout.readline() == b"frozen\n"
        family = list_descendants(agent.pid)
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in family:
                os.kill(pid, number)
    # A killed helper accepts connections until it has exited.
    await asyncio.to_thread(eventually, "all have exited", lambda: all(map(has_exited, family)))
    assert list((store.directory / "frozen.cgroups").iterdir())

    await store.freezer.thaw_leftovers()

    await asyncio.to_thread(writer.wait_until_writing)


async def test_only_the_cgroups_of_containers_are_frozen(store: VolumeStore) -> None:
    store.directory.mkdir()

    with pytest.raises(StorageError, match="is not the cgroup of a container"):
        await store.freezer.run_frozen([f"{CGROUPS}/../{'0' * 64}"], asyncio.Event().wait, time.monotonic)


def has_exited(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("Z")
    except (FileNotFoundError, ProcessLookupError):
        return True


def list_descendants(pid: int) -> list[int]:
    """Return a process and all its descendants, the deepest first."""
    children = map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
    return [*(descendant for child in children for descendant in list_descendants(child)), pid]
