"""Running restic in the helper's jail."""

import asyncio
import subprocess
from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.storage.jobs import Job
from swarmlet.features.volumes.storage.snapshots import SnapshotRequest
from swarmlet.features.volumes.storage.store import VolumeStore
from tests.features.volumes.storage.conftest import open_store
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
def files() -> dict[str, bytes]:
    """The files of the repository."""
    return {}


@pytest.fixture
def downloads() -> list[str]:
    """The paths of the files that restic has read."""
    return []


@pytest.fixture
async def repository(files: dict[str, bytes], downloads: list[str]) -> AsyncIterator[dict[str, str]]:
    """The environment for a new repository behind version 1 of restic's REST protocol."""

    async def handle(request: web.Request) -> web.Response:
        path = request.path
        if request.method == "POST":
            files[path] = await request.read()
        elif request.method == "DELETE":
            del files[path]
        elif path.endswith("/"):
            return web.json_response([name.removeprefix(path) for name in files if name.startswith(path)])
        else:
            if request.method == "GET":
                downloads.append(path)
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


BACKUP = ["backup", "--json", "--host=v1", "/data"]
CHECK = ["check", "--with-cache", "--no-lock", "--quiet"]


async def run_cached(store: VolumeStore, repository: dict[str, str], *commands: list[str]) -> None:
    for arguments in commands:
        async with store.run_restic(FIRST, arguments, repository, is_cached=True) as job:
            await finish(job)


async def test_later_backups_and_their_checks_download_no_index_and_no_directory(store, repository, downloads) -> None:
    path = await create(store, rows=b"monday")
    await run_cached(store, repository, BACKUP, CHECK)
    downloads.clear()

    (path / "rows").write_bytes(b"tuesday")
    await run_cached(store, repository, BACKUP, CHECK)

    assert {path.split("/")[1] for path in downloads} <= {"config", "keys", "locks"}


async def test_a_cached_check_finds_each_lost_pack(store, repository, files) -> None:
    await create(store, rows=b"monday")
    await run_cached(store, repository, BACKUP, CHECK)
    packs = [path for path in files if path.startswith("/data/")]
    assert len(packs) == 2, "one has the files, and one the directories"

    for pack in packs:
        content = files.pop(pack)
        with pytest.raises(StorageError, match="does not exist"):
            await run_cached(store, repository, CHECK)
        files[pack] = content
        await run_cached(store, repository, CHECK)


async def test_a_damaged_cache_fails_no_backup_after_a_restart_and_goes_with_its_volume(store, repository) -> None:
    await create(store, rows=b"monday")
    await run_cached(store, repository, BACKUP)
    cached = [path for path in store.directory.glob("*/*/restic.cache/*/*/*/*") if path.is_file()]
    assert cached
    for path in cached:
        path.chmod(0o600)
        path.write_bytes(b"cut")

    await store.close()
    async for restarted in open_store(store.directory):
        await run_cached(restarted, repository, BACKUP, CHECK)
        await restarted.delete(ID)

    assert not (store.directory / ID).exists()
