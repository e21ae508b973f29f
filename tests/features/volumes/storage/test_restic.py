"""Running restic in the helper's jail."""

import asyncio
import subprocess
from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

from swarmlet.features.volumes.storage.jobs import Job
from swarmlet.features.volumes.storage.snapshots import SnapshotRequest
from swarmlet.features.volumes.storage.store import VolumeStore
from tests.features.volumes.storage.support import (
    FIRST,
    ID,
    LOCAL,
    SECOND,
    create,
    describe,
    fill_with_every_kind_of_file,
    run,
)

pytestmark = pytest.mark.full


@pytest.fixture
async def repository() -> AsyncIterator[dict[str, str]]:
    """The environment for a new repository behind version 1 of restic's REST protocol."""
    files: dict[str, bytes] = {}

    async def handle(request: web.Request) -> web.Response:
        path = request.path
        if request.method == "POST":
            files[path] = await request.read()
        elif request.method == "DELETE":
            del files[path]
        elif path.endswith("/"):
            return web.json_response([name.removeprefix(path) for name in files if name.startswith(path)])
        else:
            return web.Response(body=files[path][request.http_range]) if path in files else web.Response(status=404)
        return web.Response()

    application = web.Application(client_max_size=64 << 20)
    application.router.add_route("*", "/{path:.*}", handle)
    async with Server(application) as server:
        environment = {"RESTIC_REPOSITORY": f"rest:{server.make_url('/')}", "RESTIC_PASSWORD": "password"}
        await asyncio.to_thread(run, "env", *map("=".join, environment.items()), "restic", "--no-cache", "init")
        yield environment


async def finish(job: Job) -> None:
    while await job.read():
        pass
    await job.wait()


async def test_restic_reads_a_snapshot_and_fills_an_incoming_copy(
    store: VolumeStore, other: VolumeStore, repository: dict[str, str]
) -> None:
    fill_with_every_kind_of_file(path := await create(store))
    (path / "sparse").write_bytes(b"restic restores holes only since version 0.15")
    await store.take_snapshots([FIRST], SnapshotRequest("backup"))
    async with store.run_restic(FIRST, ["backup", "--json", "/data"], repository, snapshot="backup") as job:
        await finish(job)

    await other.begin_incoming(SECOND, LOCAL, "restore")
    async with other.run_restic(SECOND, ["restore", "latest", "--target=/"], repository, operation="restore") as job:
        await finish(job)
    await other.finish_incoming(ID, "restore")
    await other.activate(SECOND)

    assert describe(await other.mount_path(SECOND)) == describe(path)


async def test_an_interrupted_backup_removes_its_lock(store: VolumeStore, repository: dict[str, str]) -> None:
    with (await create(store) / "endless").open("wb") as file:
        file.truncate(1 << 40)
    environment = {**repository, "RESTIC_PROGRESS_FPS": "10"}

    async with store.run_restic(FIRST, ["backup", "--json", "/data"], environment) as job, asyncio.timeout(120):
        await job.read()  # it reports progress only once it has its lock
        await job.interrupt()

    listing = ("env", *map("=".join, repository.items()), "restic", "--no-cache", "--no-lock", "-q", "list", "locks")
    assert await asyncio.to_thread(subprocess.check_output, listing) == b""
