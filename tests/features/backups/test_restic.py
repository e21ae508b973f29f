"""Real restic on a local repository, and the dump wrapper with a real shell."""

import asyncio
import os
import re
import shutil
import signal
import subprocess
import threading
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from lab.cluster import eventually
from lab.outbound import LOOPBACK_RULES
from swarmlet.features.backups import dumps
from swarmlet.features.backups.calls import Database
from swarmlet.features.backups.core.methods import BackupFailed
from swarmlet.features.backups.node_repository import FileCall, apply_file_call
from swarmlet.features.backups.repositories import find_state, save_state
from swarmlet.features.backups.restic import RESTIC_UID, RepositoryLocked, open_restic
from swarmlet.features.databases.interface import Command
from swarmlet.model.backups import BackupPolicy, BackupRun, RepositoryAccess
from swarmlet.model.ids import Address, ServiceId
from swarmlet.model.spec import TaskTemplate
from swarmlet.outbound.rules import OutboundRules

DATABASE = Database(
    service=ServiceId("shop.db"), template=TaskTemplate(image="db"), target="/data", policy=BackupPolicy()
)
RUN = BackupRun(id="run", started_at=0, volume_id="v", epoch=1, node="a", repository="default", method="hook")
ID = "ab" * 32


async def run_locally(command: Command, write: dumps.Write, *, dropped_bytes: int = 0) -> None:
    process = await asyncio.create_subprocess_exec(*command.argv, stdout=subprocess.PIPE)
    output, _ = await process.communicate()
    await write(output[: len(output) - dropped_bytes])
    if process.returncode:
        raise BackupFailed(f"exit status {process.returncode}")


def hook(script: str, dropped_bytes: int = 0) -> dumps.Producer:
    run = partial(run_locally, dropped_bytes=dropped_bytes)
    return partial(dumps.dump, run, RUN, DATABASE.model_copy(update={"policy": BackupPolicy(dump=script)}))


def local_repository(directory: Path) -> RepositoryAccess:
    return RepositoryAccess(url=str(directory / "repository"), password="correct horse")


@pytest.mark.needs("restic")
async def test_a_dump_that_fails_or_is_cut_never_becomes_a_snapshot(tmp_path: Path) -> None:
    async with open_restic(LOOPBACK_RULES, local_repository(tmp_path)) as restic:
        await restic.prepare()
        for produce, error in (
            (hook("head -c 2000000 /dev/urandom; false; echo more"), "exit status 1"),
            (hook("(echo half; exit 3) | gzip"), "exit status 3"),
            (hook("echo whole", dropped_bytes=1), "did not arrive"),
        ):
            with pytest.raises(BackupFailed, match=error):
                await restic.store_stream("dump", "volume", produce)

        assert await restic.list_snapshots() == []


@pytest.mark.full
async def test_a_cancelled_run_removes_its_lock(tmp_path: Path) -> None:
    is_reading = asyncio.Event()

    async def produce_forever(write: dumps.Write) -> None:
        await write(bytes(16 << 20))  # more than the pipe holds, so restic has its lock by the end
        is_reading.set()
        await asyncio.Future()

    async with open_restic(LOOPBACK_RULES, local_repository(tmp_path)) as restic, asyncio.timeout(120):
        await restic.prepare()
        run = asyncio.create_task(restic.store_stream("dump", "volume", produce_forever))
        await is_reading.wait()

        run.cancel()
        await asyncio.wait([run])

        assert (await restic.ensure_exists(), await restic.list_snapshots()) == ([], [])


@pytest.mark.full
async def test_the_lock_of_a_killed_run_does_not_stop_later_backups(tmp_path: Path) -> None:
    """volsync#1042. The lock's process id stays in use, as after a reboot, so restic does not consider it stale."""
    async with open_restic(LOOPBACK_RULES, local_repository(tmp_path)) as restic:
        await restic.prepare()
        environment = {**os.environ, **restic.environment}
        frozen = await asyncio.create_subprocess_exec(
            "restic", "--no-cache", "backup", "--stdin", stdin=subprocess.PIPE, env=environment
        )
        try:
            async with asyncio.timeout(120):
                while not await restic.ensure_exists():
                    pass
            frozen.send_signal(signal.SIGSTOP)

            await save_state(restic, "prod", ["shop"], [], [b"state"])
        finally:
            frozen.kill()
            await frozen.communicate()

        assert (await find_state(restic, "shop")).host == "prod"
        assert await restic.ensure_exists() == []


@pytest.mark.full
@pytest.mark.parametrize("content", [b"", bytes(150)], ids=["empty", "zeroed"])
async def test_a_lock_that_a_power_cut_has_damaged_does_not_stop_later_backups(tmp_path: Path, content: bytes) -> None:
    """restic/restic#1652. `restic unlock` leaves a lock that it cannot read."""
    async with open_restic(LOOPBACK_RULES, local_repository(tmp_path)) as restic:
        await restic.prepare()
        (tmp_path / "repository/locks" / ID).write_bytes(content)

        await restic.prepare()

        assert await restic.ensure_exists() == []


@pytest.mark.full
async def test_a_snapshot_that_was_not_marked_as_complete_is_never_restored(tmp_path: Path) -> None:
    async with open_restic(LOOPBACK_RULES, local_repository(tmp_path)) as restic:
        await restic.prepare()
        await restic.store_stream("cluster.backup", "prod", hook("echo half"))
        with pytest.raises(BackupFailed, match="no such backup"):
            await find_state(restic)

        await save_state(restic, "prod", [], [], [b"whole"])

        assert await restic.list_snapshots() == [await find_state(restic)]


@pytest.mark.parametrize(
    ("repository", "path", "file"),
    [
        ("..", "cluster", "config"),
        ("default", "volumes/../..", "config"),
        ("default", "volumes/shop/data/../other", "config"),
        ("default", "cluster", "data/../../../../escape"),
        ("default", "cluster", "/etc/passwd"),
        ("default", "cluster", "data/"),
    ],
)
def test_a_node_stores_no_file_outside_a_repository(tmp_path: Path, repository: str, path: str, file: str) -> None:
    with pytest.raises(BackupFailed, match="malformed"):
        apply_file_call(tmp_path / "backups", FileCall("write", repository, path, file, content=b"x"))

    assert list(tmp_path.iterdir()) == []


def test_a_node_lists_a_file_only_once_it_is_whole(tmp_path: Path) -> None:
    def call(action: str, file: str, **fields: object) -> object:
        return apply_file_call(tmp_path / "default", FileCall(action, "default", "cluster", file, **fields))

    call("create", "")
    call("write", f"index/{ID}", content=b"half")
    with pytest.raises(BackupFailed, match="incomplete"):
        call("commit", f"index/{ID}", length=8)
    assert call("list", "index/") == []

    call("write", f"index/{ID}", offset=4, content=b"more")
    call("commit", f"index/{ID}", length=8)

    assert call("list", "index/") == [{"name": ID, "size": 8}]


@pytest.mark.needs("restic")
async def test_a_state_with_a_date_in_the_future_does_not_stay_the_newest(tmp_path: Path) -> None:
    (file := tmp_path / "state").write_text("old")
    async with open_restic(LOOPBACK_RULES, local_repository(tmp_path)) as restic:
        await restic.prepare()
        await restic.run("backup", "--host=prod", "--tag=complete", "--time=2100-01-01 00:00:00", str(file))

        await save_state(restic, "prod", ["shop"], [], [b"new"])

        assert "stack=shop" in (await find_state(restic)).tags


@pytest.mark.skipif(not shutil.which("ssh"), reason="ssh is not installed")
async def test_the_error_of_ssh_is_reported_even_if_restic_exits_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ssh = tmp_path / "ssh"
    ssh.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -o ProxyCommand=false "$@" 2>/dev/null\n')
    ssh.chmod(0o700)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    access = RepositoryAccess(url="sftp://user@127.0.0.1//backups", password="secret", ssh_key="key", known_hosts="nas")

    async with open_restic(LOOPBACK_RULES, access) as restic:
        with pytest.raises(BackupFailed, match=r"Connection closed|Broken pipe"):
            await restic.ensure_exists()


def s3_access(url: str) -> RepositoryAccess:
    return RepositoryAccess(url=url, password="secret", access_key="a", secret_key="b", region="r")


@pytest.mark.parametrize(
    "url",
    [
        "s3:http://127.0.0.1:1/bucket",
        "s3:http://localhost:1/bucket",
        "s3:localhost:1/bucket",
        "s3:https://[::1]:1/bucket",
        "s3:http://0x7f.1:1/bucket",
        "sftp://user@localhost:1//backups",
        "sftp://user@[::ffff:127.0.0.1]:1//backups",
    ],
)
async def test_a_server_on_loopback_is_refused(url: str) -> None:
    access = s3_access("").model_copy(update={"url": url, "ssh_key": "key", "known_hosts": "nas"})

    with pytest.raises(BackupFailed, match=r"leads to a loopback .* outbound\.allow"):
        async with open_restic(OutboundRules(), access):
            pass


@pytest.mark.needs("restic")
@pytest.mark.parametrize("host", ["127.0.0.1", "0x7f.1"], ids=["directly", "through the guard"])
async def test_an_s3_server_cannot_redirect_restic_to_loopback(host: str) -> None:
    """Go would not send that request to the guard. It takes `0x7f.1` for a name, which the guard resolves."""
    redirected, reached = asyncio.Queue[str](), []

    async def private(request: web.BaseRequest) -> web.Response:
        reached.append(request.path)
        return web.Response(status=403)

    async def redirect(request: web.BaseRequest) -> web.Response:
        redirected.put_nowait(request.path)
        return web.Response(status=307, headers={"Location": str(victim.make_url("/private"))})

    async with RawTestServer(private) as victim, RawTestServer(redirect) as server:
        rules = OutboundRules(allowed=(Address("127.0.0.1", server.port),))
        async with open_restic(rules, s3_access(f"s3:http://{host}:{server.port}/bucket")) as restic:
            listing = asyncio.create_task(restic.list_snapshots())
            # It ends or tries again only when it is done with the first response.
            await asyncio.wait_for(redirected.get(), 60)
            retry = asyncio.create_task(redirected.get())
            await asyncio.wait([listing, retry], timeout=60, return_when=asyncio.FIRST_COMPLETED)
            listing.cancel()
            retry.cancel()
            await asyncio.gather(listing, retry, return_exceptions=True)

    assert not reached


def read_newest_child(name: str) -> str:
    children = Path(f"/proc/self/task/{threading.get_native_id()}/children").read_text().split()
    return Path(f"/proc/{children[-1]}/{name}").read_text()


@pytest.mark.root
async def test_restic_reads_another_nodes_files_without_root_and_with_bounded_memory() -> None:
    connections = asyncio.Queue[asyncio.StreamWriter]()
    server = await asyncio.start_server(lambda _, writer: connections.put_nowait(writer), "127.0.0.1", 0)
    access = RepositoryAccess(url=f"rest:http://127.0.0.1:{server.sockets[0].getsockname()[1]}/", password="a")

    async with server, open_restic(LOOPBACK_RULES, access) as restic, asyncio.timeout(60), asyncio.TaskGroup() as group:
        listing = group.create_task(restic.list_snapshots())
        with closing(await connections.get()):
            status, limits = read_newest_child("status"), read_newest_child("limits")
            listing.cancel()

    assert f"Uid:\t{RESTIC_UID}\t" in status and re.search(r"Max data size +\d", limits)


@pytest.mark.full
async def test_the_state_that_followed_a_backup_is_kept_as_long_as_that_backup(tmp_path: Path) -> None:
    async with open_restic(LOOPBACK_RULES, local_repository(tmp_path)) as restic:
        await save_state(restic, "prod", ["shop"], ["old"], [b"release 1"])
        first = await find_state(restic)

        # The default retention keeps only the last three states of a day.
        for _ in range(3):
            await save_state(restic, "prod", ["shop"], ["old", "new"], [b"release 2"])
        assert await find_state(restic, "shop", set_id="old") == first

        await save_state(restic, "prod", ["shop"], ["new"], [b"release 2"])
        assert first not in await restic.list_snapshots()
        assert await find_state(restic, set_id="new") != await find_state(restic)


@pytest.mark.full
async def test_a_backup_succeeds_beside_the_lock_that_another_host_s_backup_has_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_restic(LOOPBACK_RULES, local_repository(tmp_path)) as restic:
        await restic.prepare()
        environment = {**os.environ, **restic.environment}
        frozen = await asyncio.create_subprocess_exec(
            "restic", "--no-cache", "backup", "--stdin", stdin=subprocess.PIPE, env=environment
        )
        try:
            async with asyncio.timeout(120):
                while not await restic.ensure_exists():
                    pass
            frozen.send_signal(signal.SIGSTOP)
            monkeypatch.setattr("socket.gethostname", lambda: "the-new-primary")

            await restic.prepare(is_exclusive=False)
            snapshot, _ = await restic.store_stream("dump", "volume", hook("echo rows"))
            await restic.mark_complete(snapshot)
            await restic.check()

            assert [snapshot.tags for snapshot in await restic.list_snapshots()] == [("complete",)]
            with pytest.raises(RepositoryLocked):
                await restic.prepare()
        finally:
            frozen.kill()
            await frozen.communicate()


@pytest.mark.needs("restic")
@pytest.mark.full
async def test_a_node_lets_restic_begin_again_after_an_interrupted_creation(tmp_path: Path) -> None:
    root = tmp_path / "default/cluster"
    create = partial(apply_file_call, tmp_path / "default", FileCall("create", "default", "cluster", ""))
    create()
    (root / "keys" / ID).write_text("{}")

    async with open_restic(LOOPBACK_RULES, RepositoryAccess(url=str(root), password="correct horse")) as restic:
        create()
        await restic.prepare()

        assert await restic.list_snapshots() == []
    assert not (root / "keys" / ID).exists()


@pytest.mark.parametrize("file", ["config", f"data/ab/{ID}", f"index/{ID}", f"snapshots/{ID}"])
def test_a_node_keeps_the_key_of_a_repository_that_has_any_other_file(tmp_path: Path, file: str) -> None:
    root = tmp_path / "default/cluster"
    for path in (root / "keys" / ID, root / file):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()

    apply_file_call(tmp_path / "default", FileCall("create", "default", "cluster", ""))

    assert (root / "keys" / ID).exists()


@pytest.mark.needs("restic")
@pytest.mark.full
async def test_a_cancelled_creation_leaves_a_whole_repository(tmp_path: Path) -> None:
    async with open_restic(LOOPBACK_RULES, local_repository(tmp_path)) as restic, asyncio.timeout(120):
        creation = asyncio.create_task(restic.prepare())
        await asyncio.to_thread(eventually, "restic has begun", (tmp_path / "repository/keys").exists, 60)

        creation.cancel()
        await asyncio.wait([creation])

        assert creation.cancelled() and await restic.is_initialized()
