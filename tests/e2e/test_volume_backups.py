"""Backups of volumes without tasks, on three real agents with real restic."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
import tarfile
from base64 import urlsafe_b64decode
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from lab import backup_servers
from lab.cluster import cluster, eventually
from swarmlet.errors import SwarmletError
from swarmlet.features.backup_records import schedules
from swarmlet.features.backup_records.records import records_of, repositories_of
from swarmlet.features.backups import stalls, upkeep
from swarmlet.features.backups.calls import GRANT_RPC, GrantRequest
from swarmlet.features.backups.core import space
from swarmlet.features.backups.core.access import derive_password, volume_path
from swarmlet.features.backups.repositories import RECORD_TAG
from swarmlet.features.volumes.calls import VolumeCalls
from swarmlet.features.volumes.core import requests
from swarmlet.features.volumes.interfaces import VolumeFiles
from swarmlet.features.volumes.views import volume_problems
from swarmlet.model.backups import REPOSITORIES_DIR, Backup, BackupPolicy, VolumeBackups
from swarmlet.model.volumes import CopyRole, RestoreSource, RestoreSourceKind, VolumeOptions
from swarmlet.workloads.controllers.volumes.data_nodes import is_lost
from tests.e2e.test_volume_operations import NAME, STACK, Trio, archive_of, replicate, three_agents, until
from tests.features.volumes.test_views import ADMIN
from tests.features.volumes.trees import write_tree

pytestmark = pytest.mark.cluster
PROGRAM = Path(sys.executable).with_name("swarmlet")


async def cli(trio: Trio, *argv: str, fails: bool = False) -> str:
    """Run a command against the third node, and return its output and errors."""
    address = f"unix://{trio.agents[2].cluster.data.path}/api.sock"
    process = await asyncio.create_subprocess_exec(
        PROGRAM, *argv, env={**os.environ, "SWARMLET_ADDR": address}, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    output = (await process.communicate())[0].decode()
    assert bool(process.returncode) == fails, output
    return output


async def import_rows(trio: Trio, rows: bytes) -> None:
    upload = RestoreSource(kind=RestoreSourceKind.UPLOAD)
    operation = await trio.begin(requests.build_create(trio.inputs, NAME, STACK, node=trio.node(0), source=upload))
    await trio.agents[2].context.get(VolumeCalls).upload(operation, archive_of(rows))
    await trio.succeed(operation, primary=0)


async def restore_rows(trio: Trio, backup: str, *options: str, primary: int) -> bytes:
    """Restore a backup on a node, and return the volume's content."""
    await cli(trio, "restore", "--volume", NAME, f"--from={backup}", f"--node=node{primary}", "--yes", *options)
    await trio.wait_for_role(primary, CopyRole.PRIMARY)
    return (trio.data(primary) / "rows").read_bytes()


async def test_a_backup_on_another_node_is_restored_after_the_volume_s_node_is_lost(tmp_path: Path) -> None:
    rows = os.urandom(3 << 20)
    async with three_agents(tmp_path) as trio:
        await import_rows(trio, rows)

        assert "stored on node" in await cli(trio, "backup", "--volume", NAME)

        record = records_of(trio.inputs.state)[NAME].value
        assert record.backups[0].nodes == sorted([trio.node(1), trio.node(2)])
        assert record.backups[0].test is not None and not record.backups[0].doubt
        assert "repository password default" in " ".join(trio.agents[2].context.problems())
        assert record.backups[0].id in await cli(trio, "volume", "inspect", NAME)
        await until("only the data is left", lambda: not trio.snapshots(0))
        await until("the test's copy is removed", lambda: list(trio.inputs.state.volumes) == [NAME])
        with pytest.raises(SwarmletError, match="no backup or restore of that volume"):
            await trio.agents[0].cluster.network.call(trio.node(2), GRANT_RPC, GrantRequest(NAME))

        await trio.stop(0)
        await until("it is lost", lambda: is_lost(trio.inputs, trio.node(0), 5))
        refusal = "node0 is not responding, and its services may still be writing"
        assert refusal in await cli(trio, "restore", "--volume", NAME, "--from=latest", "--yes", fails=True)
        (tmp_path / "export").mkdir()
        replace = ("volume", "import", NAME, str(tmp_path / "export"), "--replace", "--yes")
        assert refusal in await cli(trio, *replace, fails=True)
        await cli(trio, *replace, "--force", "--dry-run")
        assert await restore_rows(trio, "latest", "--force", primary=1) == rows


@pytest.mark.full
async def test_backups_on_nodes_stay_usable_when_their_repository_moves_to_a_bucket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", backup_servers.ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", backup_servers.SECRET_KEY)
    with ExitStack() as servers:
        bucket = await asyncio.to_thread(servers.enter_context, backup_servers.s3_server(tmp_path))
        async with three_agents(tmp_path) as trio:
            await import_rows(trio, b"monday")
            on_node = await back_up(trio)

            await cli(trio, "backup", "repository", "set", "default", bucket)

            (trio.data(0) / "rows").write_bytes(b"tuesday")
            assert "is not saved" not in await cli(trio, "backup", "--volume", NAME)
            assert await restore_rows(trio, on_node.id, primary=0) == b"monday"


@pytest.mark.full
async def test_automatic_backups_stay_within_their_share_and_make_way_for_a_chosen_destination(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    share_bytes = 10 << 20
    monkeypatch.setattr(space, "DISK_SHARE", share_bytes / shutil.disk_usage(tmp_path).total)
    monkeypatch.setattr(schedules, "INTERIM_INTERVAL_S", 1.0)
    monkeypatch.setattr(schedules, "BUSY_SHARE_MAX", 1000.0)
    compose = tmp_path / "compose.yaml"
    compose.write_text(
        "{services: {db: {image: swarmlet-demo:latest, scale: 0, volumes: [data:/data]}}, volumes: {data: {}}}"
    )
    contents = {}

    def measure_stored_bytes() -> int:
        directory = trio.agents[1].context.get(VolumeFiles).directory / REPOSITORIES_DIR
        return sum(file.stat().st_size for file in directory.glob("*/volumes/*/*/data/*/*"))

    async def wait_for(condition: Callable[[], object]) -> None:
        async with asyncio.timeout(600):
            while not condition():  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    async with three_agents(tmp_path) as trio:
        await import_rows(trio, b"monday")
        await cli(trio, "deploy", STACK, "-f", str(compose))
        await wait_for(lambda: NAME in records_of(trio.inputs.state) and record_of(trio).backups)
        for _ in range(6):
            rows = os.urandom(2 << 20)
            (tmp_path / "rows").write_bytes(rows)
            (tmp_path / "rows").replace(trio.data(0) / "rows")
            written_at = trio.inputs.now
            await wait_for(lambda: record_of(trio).backups[-1].created_at > written_at + 1)  # noqa: B023
            contents[record_of(trio).backups[-1].id] = rows
            assert measure_stored_bytes() <= share_bytes and not record_of(trio).error
        first_id, *_, last_id = contents
        assert record_of(trio).find(first_id) is None

        (trio.data(0) / "large").write_bytes(os.urandom(2 * share_bytes))
        await wait_for(lambda: record_of(trio).error)
        assert "no more room for automatic backups" in record_of(trio).error
        assert measure_stored_bytes() < share_bytes - (2 << 20), "the incomplete backup is deleted"

        (tmp_path / "disk").mkdir()
        (tmp_path / "password").write_text("p" * 32)
        await cli(
            trio, "backup", "repository", "set", "default", f"{tmp_path}/disk", f"--password-file={tmp_path}/password"
        )
        newest = [backup for backup in record_of(trio).backups if backup.repository == "automatic"][-1]
        await wait_for(lambda: record_of(trio).backups[-1].repository == "default")
        assert await restore_rows(trio, newest.id, primary=0) == contents[last_id]


def record_of(trio: Trio) -> VolumeBackups:
    return records_of(trio.inputs.state)[NAME].value


async def back_up(trio: Trio) -> Backup:
    await cli(trio, "backup", "--volume", NAME)
    return record_of(trio).backups[-1]


async def set_policy(trio: Trio, policy: BackupPolicy) -> None:
    step = trio.inputs.state.volumes[NAME].build_update(options=VolumeOptions(backup=policy))
    assert (await trio.agents[2].context.consensus.submit(step)).succeeded


def repository_on(trio: Trio, holder: int) -> Path:
    return trio.directory_of(holder) / REPOSITORIES_DIR / "default" / volume_path(record_of(trio))


def list_snapshot_files(trio: Trio, backup: Backup, *holders: int) -> list[Path]:
    files = []
    for holder in holders:
        files += repository_on(trio, holder).glob(f"snapshots/{backup.copies[trio.node(holder)]}*")
    return files


def truncate_packs(trio: Trio, holder: int) -> None:
    for pack in repository_on(trio, holder).glob("data/*/*"):
        pack.chmod(0o600)
        os.truncate(pack, pack.stat().st_size // 2)


@pytest.mark.full
async def test_one_damaged_copy_fails_neither_a_restore_nor_the_next_backup(tmp_path: Path) -> None:
    async with three_agents(tmp_path) as trio:
        await import_rows(trio, b"monday")
        backup = await back_up(trio)
        first_read, other = sorted((1, 2), key=trio.node)
        (trio.data(0) / "rows").write_bytes(b"tuesday")
        list_snapshot_files(trio, backup, first_read)[0].unlink()

        assert await restore_rows(trio, backup.id, primary=0) == b"monday"

        shutil.rmtree(repository_on(trio, other) / "keys")
        assert "lacks a copy: on node" in await cli(trio, "backup", "--volume", NAME)
        assert record_of(trio).backups[-1].nodes == [trio.node(first_read)]


@pytest.mark.full
async def test_a_planted_empty_truncated_mismatched_or_damaged_backup_fails_its_test(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upkeep, "RECHECK_S", 3_600.0)  # a check of the repository would correct the planted records
    rows, test = os.urandom(4096), ("backup", "test", STACK)
    async with three_agents(tmp_path) as trio:
        await import_rows(trio, rows[::-1])
        mismatched = await back_up(trio)
        (trio.data(0) / "rows").write_bytes(rows[:-1])
        truncated = await back_up(trio)
        (trio.data(0) / "rows").unlink()
        empty = await back_up(trio)
        (trio.data(0) / "rows").write_bytes(rows)
        good = await back_up(trio)

        for planted in (empty, truncated, mismatched, good):
            backups = (good.model_copy(update={"copies": planted.copies}),)
            step = records_of(trio.inputs.state)[NAME].build_update(backups=backups)
            assert (await trio.agents[2].context.consensus.submit(step)).succeeded
            result = await cli(trio, *test, f"--backup={good.set_id}", fails=planted != good)
            assert ("matches its source" if planted == good else "differs from its source") in result

        truncate_packs(trio, 1)
        truncate_packs(trio, 2)
        assert "the test restore of backup" in await cli(trio, *test, f"--backup={good.set_id}", fails=True)
        assert "its test restore failed" in " ".join(trio.agents[2].context.problems())


@pytest.mark.full
async def test_a_lost_backup_is_noticed_and_a_removed_one_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upkeep, "RECHECK_S", 1.0)
    monkeypatch.setattr(upkeep, "CHECK_INTERVAL_S_MAX", 5.0)
    async with three_agents(tmp_path) as trio:
        await import_rows(trio, b"monday")
        kept, removed, lost = [await back_up(trio) for _ in range(3)]

        await cli(trio, "backup", "rm", STACK, removed.set_id, "--yes", "--force")
        await until("its data is deleted", lambda: not list_snapshot_files(trio, removed, 1, 2))
        for file in list_snapshot_files(trio, lost, 1, 2):
            file.unlink()

        problem = f"the repository no longer has its backup {lost.id}"
        await until("the loss is reported", lambda: problem in " ".join(trio.agents[2].context.problems()))
        assert f"backup {kept.set_id} restored" in await cli(
            trio, "restore", "--volume", NAME, "--from=latest", "--yes"
        )

        # By now, the same words would choose other data.
        await back_up(trio)
        repeated = await cli(trio, "restore", "--volume", NAME, "--from=latest", "--yes", fails=True)
        assert "Nothing was restored" in repeated and "--again" in repeated


@pytest.mark.full
async def test_exclusions_are_left_out_and_holes_are_kept(tmp_path: Path) -> None:
    files = {"cache/a": b"1", "app/cache/b": b"2", "app/debug.log": b"3", "app/x.log/c": b"4", "app/d": b"5"}
    async with three_agents(tmp_path) as trio:
        await import_rows(trio, b"monday")
        write_tree(trio.data(0), files)
        os.truncate(trio.data(0) / "rows", 64 << 20)
        await set_policy(trio, BackupPolicy(schedule="@yearly", exclusions=("/cache", "*.log")))
        assert not (await back_up(trio)).doubt

        await cli(trio, "restore", "--volume", NAME, "--from=latest", "--yes")
        await cli(trio, "backup", "download", NAME, str(tmp_path / "app.tar"), "--path=app")

        await trio.wait_for_role(0, CopyRole.PRIMARY)
        data = trio.data(0).resolve()
        assert {str(path.relative_to(data)) for path in data.rglob("*") if path.is_file()} == {
            "rows",
            "app/cache/b",
            "app/d",
        }
        assert (data / "rows").stat().st_blocks * 512 < 1 << 20
        with tarfile.open(tmp_path / "app.tar") as archive:
            assert sorted(Path(member.name).name for member in archive if member.isfile()) == ["b", "d"]


@pytest.mark.full
@pytest.mark.parametrize("kind", ["s3", "sftp"])
async def test_a_remote_repository_is_checked_used_and_never_fails_silently(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if reason := backup_servers.why_no_s3() if kind == "s3" else backup_servers.why_no_sftp():
        pytest.skip(reason)
    set_default, run = ("backup", "repository", "set", "default"), ("backup", "--volume", NAME)
    with ExitStack() as servers:
        async with three_agents(tmp_path) as trio:
            await import_rows(trio, b"monday")
            if kind == "s3":
                bucket = await asyncio.to_thread(servers.enter_context, backup_servers.s3_server(tmp_path))
                options = [bucket.replace("127.0.0.1", "0x7f.1")]  # Go takes this for a name, and so uses the guard
                monkeypatch.setenv("AWS_ACCESS_KEY_ID", backup_servers.ACCESS_KEY)
                monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong-key")
                assert "cannot be used" in await cli(trio, *set_default, *options, fails=True)
                monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", backup_servers.SECRET_KEY)
            else:
                sftp = await asyncio.to_thread(servers.enter_context, backup_servers.sftp_server(tmp_path))
                other_host = tmp_path / "other_host"
                host = sftp.known_hosts_file.read_text().split()[0]
                other_host.write_text(f"{host} {sftp.key_file.with_suffix('.pub').read_text()}")
                options = [sftp.url, f"--ssh-key={sftp.key_file}", f"--known-hosts={other_host}"]
                assert "Host key verification failed" in await cli(trio, *set_default, *options, fails=True)
                options[-1] = f"--known-hosts={sftp.known_hosts_file}"
            assert not repositories_of(trio.inputs.state)
            await cli(trio, *set_default, *options)

            await cli(trio, *run)
            (trio.data(0) / "rows").write_bytes(b"tuesday")
            await cli(trio, *run)
            monday, _ = records_of(trio.inputs.state)[NAME].value.backups
            assert await restore_rows(trio, monday.id, primary=0) == b"monday"

            # A test restore finds lost data, although new backups still succeed.
            (data,) = await asyncio.to_thread(lambda: list(tmp_path.glob(f"{kind}/**/{NAME}/data")))
            for pack in data.glob("*/*"):
                content = pack.read_bytes()
                pack.chmod(0o600)
                pack.write_bytes(bytes(len(content) // 2) + content[len(content) // 2 :])
            assert "failed" in await cli(trio, *run, "--test", fails=True)

            # coolify#7779: uploads that fail must not be reported as a success.
            shutil.rmtree(data.parent / "keys")
            assert "the backup of shop failed: restic" in await cli(trio, *run, fails=True)
            assert "its last backup failed" in await cli(trio, "backup", "ls")
            assert "its last backup failed" in " ".join(trio.agents[2].context.problems())


@pytest.mark.full
def test_scheduled_backups_of_a_worker_expire_and_restore_the_cluster_from_a_node_s_disk(tmp_path: Path) -> None:
    policy = "{schedule: '*/15 * * * * *', keep: {last: 1, daily: 0, weekly: 0, monthly: 0}}"
    compose = f"""
services:
  db: {{image: swarmlet-demo:latest, scale: 0, volumes: [data:/data]}}
volumes:
  data: {{x-swarmlet: {{backup: {policy}}}}}
"""
    source, password = tmp_path / "source", tmp_path / "password"
    source.mkdir()
    (source / "rows").write_text("monday")
    with cluster(2, "process", workers=1) as two:
        two.start()
        voter, worker = two.agents
        voter.cli("volume", "import", NAME, str(source), "--node", worker.name)
        voter.cli("secret", "create", "db", "--stack", "shop", "--command", "echo hush")
        two.deploy("shop", compose)

        def backups() -> list[str]:
            return [backup["id"] for backup in voter.get(f"/v1/volume-backups/{NAME}")["backups"]]

        tested, second, *_ = eventually("there are two backups", lambda: len(ids := backups()) > 1 and ids, 180)
        eventually("the untested one has expired", lambda: second not in backups(), 180)
        assert tested in backups()
        two.deploy("shop", compose.replace("*/15 * * * * *", "@yearly"))

        def is_saved() -> bool:
            record, (repository,) = (
                voter.get(f"/v1/volume-backups/{NAME}"),
                voter.get("/v1/backup-repositories")["items"],
            )
            is_idle = (record["state"], record["schedule"]) == ("ok", "@yearly")
            return is_idle and repository["state_saved_at"] > record["finished_at"]

        eventually("the state is saved", is_saved, 180)
        voter.cli("restore", "shop", "--at", "now", "--yes", timeout_s=180)
        assert voter.get(f"/v1/volumes/{NAME}")["epoch"] == 2
        password.write_text(voter.cli("backup", "repository", "password", "default").stdout)
        volumes = Path(f"{voter.data_directory}-volumes")
        repository, path = volumes / "_backups/default", f"volumes/shop/{NAME}"
        derived = derive_password(password.read_text().strip(), path)
        listing = ["restic", "--no-cache", "-r", str(repository / path), "snapshots", "--json"]

        def list_stored_backups() -> list[str]:
            listed = subprocess.check_output([*listing, "--no-lock"], env={**os.environ, "RESTIC_PASSWORD": derived})
            ids = []
            for snapshot in json.loads(listed):
                records = [tag.partition("=")[2] for tag in snapshot["tags"] if tag.startswith(f"{RECORD_TAG}=")]
                ids.append(json.loads(urlsafe_b64decode(records[0]))["id"] if records else "incomplete")
            return sorted(ids)

        eventually("the expired backups are deleted", lambda: list_stored_backups() == sorted(backups()), 180, 1)

        for agent in two.agents:
            agent.lose_host()
        shutil.rmtree(voter.data_directory)
        config = ("-c", str(voter.release.configs / "node1.toml"), *voter.settings([]))
        voter.cli("cluster", "restore", str(repository), "--password-file", str(password), *config)
        voter.start([])

        (restored,) = eventually("it is restored", lambda: list(volumes.glob("*/data/rows")), 180)
        assert restored.read_text() == "monday"
        assert voter.cli("secret", "reveal", "db").stdout == "hush"


@pytest.mark.full
@pytest.mark.skipif(os.geteuid() != 0, reason="btrfs needs root")
async def test_a_replicated_volume_is_backed_up_from_a_snapshot_and_restored(tmp_path: Path) -> None:
    async with three_agents(tmp_path) as trio:
        await replicate(trio)

        assert "(files, " in await cli(trio, "backup", "--volume", NAME)
        await cli(trio, "restore", "--volume", NAME, "--from=latest", "--yes")

        await trio.wait_for_role(0, CopyRole.PRIMARY)
        await cli(trio, "volume", "snapshot", NAME, "restored")
        assert await trio.export(0, "restored") == b"monday"
        repeat = await cli(trio, "restore", "--volume", NAME, "--from=latest", "--yes", fails=True)
        assert "was already replaced" in repeat


@pytest.mark.full
def test_the_state_of_a_cluster_without_volumes_is_saved_once_there_is_a_destination(tmp_path: Path) -> None:
    with cluster(1, "process") as one:
        one.start()
        (agent,) = one.agents

        agent.cli("backup", "repository", "set", "default", str(tmp_path))

        eventually("it is saved", lambda: agent.get("/v1/backup-repositories")["items"][0]["state_saved_at"], 180)
        assert list(tmp_path.glob("cluster/snapshots/*"))


class Valve:
    """A TCP proxy in front of a server, which a test can make hang."""

    def __init__(self, server_port: int) -> None:
        self.is_open = asyncio.Event()
        self.is_open.set()
        self._server_port = server_port

    async def relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", self._server_port)
        await asyncio.gather(self._copy(reader, server_writer), self._copy(server_reader, writer))

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, RuntimeError), closing(writer):
            while chunk := await reader.read(1 << 16):
                await self.is_open.wait()
                writer.write(chunk)
                await writer.drain()


@pytest.mark.full
async def test_a_repository_that_hangs_or_refuses_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", backup_servers.ACCESS_KEY)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", backup_servers.SECRET_KEY)
    monkeypatch.setattr(stalls, "PROBE_INTERVAL_S", 2.0)
    monkeypatch.setattr(stalls, "PROBE_TIMEOUT_S", 6.0)
    silence = "repository default has not responded for"

    async def run_while_hanging(activity: str, *argv: str) -> None:
        valve.is_open.clear()
        async with asyncio.timeout(180), asyncio.TaskGroup() as group:
            command = group.create_task(cli(trio, *argv))
            while f"That holds up the {activity} of {STACK}" not in read_status(trio):  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            assert silence in await cli(trio, "backup", "ls", "--all-stacks")
            valve.is_open.set()
        assert silence in command.result() and silence not in read_status(trio)

    with ExitStack() as servers:
        bucket = await asyncio.to_thread(servers.enter_context, backup_servers.s3_server(tmp_path))
        server_port = int(bucket.rpartition(":")[2].partition("/")[0])
        valve = Valve(server_port)
        proxy = await asyncio.start_server(valve.relay, "127.0.0.1", 0)
        servers.callback(proxy.close)
        url = bucket.replace(str(server_port), str(proxy.sockets[0].getsockname()[1]))
        async with three_agents(tmp_path) as trio:
            await import_rows(trio, b"monday")
            await cli(trio, "backup", "repository", "set", "default", url)
            restore = ("restore", "--volume", NAME, "--from=latest", "--yes")

            await run_while_hanging("backup", "backup", "--volume", NAME)
            await run_while_hanging("restore", *restore)

            proxy.close()
            async with asyncio.timeout(180):
                assert "connection refused" in await cli(trio, "backup", "--volume", NAME, fails=True)
                assert "connection refused" in await cli(trio, *restore, "--again", fails=True)


def read_status(trio: Trio) -> str:
    return " ".join(volume_problems(trio.agents[2].context.take_snapshot(), ADMIN))
