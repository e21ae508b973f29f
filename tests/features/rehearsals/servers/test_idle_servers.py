"""A data directory counts as idle only if nothing suggests a server."""

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from lab.database_servers import DatabaseServer, start_server
from swarmlet.features.rehearsals.core.parts import join_parts
from swarmlet.features.rehearsals.core.profiles import VolumeProfile
from swarmlet.features.rehearsals.disk.__main__ import _answer
from swarmlet.features.rehearsals.disk.messages import DataDirectory, Request, plan_volume
from swarmlet.features.rehearsals.node import profiling
from swarmlet.features.rehearsals.node.access import Candidate, VolumeAccess
from swarmlet.model.ids import StackName, VolumeId
from swarmlet.model.volumes import Volume
from tests.network.network_builders import BOB, a_task, a_template

pytestmark = pytest.mark.root

VOLUME = Volume(name="data", id=VolumeId("v1"), stack=StackName("shop"), node=BOB, created_at=0)
NO_PROFILE = VolumeProfile("data")


@dataclass
class LocalAccess(VolumeAccess):
    """Reaches a directory without a jail, and its server without a container."""

    server: DatabaseServer
    root: Path
    attempt_count: int = 0

    async def inspect(self, volume: Volume, request: Request, answer_type: Any) -> AsyncGenerator[Any, None]:
        for answer in _answer(self.root, request):
            yield answer

    async def list_candidates(self, volume: Volume, directory: DataDirectory) -> list[Candidate]:
        self.attempt_count += 1
        return [Candidate(a_task("a", BOB, a_template()), self.server.execute, str(self.root / directory.path))]

    async def profile(self, earlier: VolumeProfile = NO_PROFILE) -> VolumeProfile:
        parts = asyncio.Queue[VolumeProfile]()
        await profiling.ProfileRun(self, parts.put).run([VOLUME], [plan_volume(earlier, {})])
        return join_parts("data", [parts.get_nowait() for _ in range(parts.qsize())])


@pytest.fixture
def no_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(profiling, "START_TIMEOUT_S", 0)


@pytest.mark.usefixtures("no_patience")
async def test_a_server_in_an_image_without_tools_is_an_error(server: DatabaseServer, tmp_path: Path) -> None:
    (tmp_path / "sh").symlink_to("/bin/sh")
    bare = replace(server, environment={"PATH": str(tmp_path)})

    profile = await LocalAccess(bare, server.directory).profile()

    assert not profile.idle_databases
    assert "did not answer" in profile.errors[0]


async def test_a_recovering_server_is_waited_for(postgresql: DatabaseServer) -> None:
    status_file = postgresql.directory / "postmaster.pid"
    status = status_file.read_text()
    status_file.write_text(status.replace("ready   ", "starting"))
    access = LocalAccess(postgresql, postgresql.directory)
    task = asyncio.create_task(access.profile())
    while access.attempt_count < 2 and not task.done():
        await asyncio.wait([task], timeout=0.05)
    status_file.write_text(status)

    assert (await task).servers


async def test_a_server_that_the_earlier_profile_missed_is_an_error(postgresql: DatabaseServer) -> None:
    earlier = VolumeProfile("data", idle_databases=(".",))

    profile = await LocalAccess(postgresql, postgresql.directory).profile(earlier)

    assert "started too late" in profile.errors[0]


@pytest.mark.full
@pytest.mark.usefixtures("no_patience")
@pytest.mark.parametrize("name", ["postgresql", "mariadb"])
async def test_a_stopped_server_is_idle_unless_it_was_read_earlier(name: str) -> None:
    with start_server(name) as server:
        access = LocalAccess(server, server.directory)
        earlier = await access.profile()
        server.process.terminate()
        server.process.wait(60)

        assert (await access.profile()).idle_databases == (".",)
        assert "did not answer" in (await access.profile(earlier)).errors[0]
