"""The locks of migrations on real servers."""

import asyncio
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from lab.cluster import eventually
from lab.database_servers import DatabaseServer, start_server
from swarmlet.features.rehearsals.core.locks import LockTracker
from swarmlet.features.rehearsals.servers.measuring import watch_locks

pytestmark = pytest.mark.root

TABLE = "CREATE TABLE t (id int PRIMARY KEY, a int); INSERT INTO t VALUES (1, 1);"


async def wait_until(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(eventually, "the watcher has caught up", condition, 60)


@asynccontextmanager
async def watch(server: DatabaseServer) -> AsyncIterator[LockTracker]:
    tracker = LockTracker()
    async with asyncio.TaskGroup() as group:
        watcher = group.create_task(watch_locks(server.execute, server.engine, str(server.directory), tracker))
        await wait_until(lambda: tracker.observation_count)
        yield tracker
        assert watcher.cancel()


def summarize(tracker: LockTracker) -> dict[str, bool]:
    return {lock.table: lock.blocks_reads for lock in tracker.list_locks()}


async def observe_after(server: DatabaseServer, statements: str) -> dict[str, bool]:
    """Keep a session open after its statements, and return whether each locked table is unreadable."""
    async with watch(server) as tracker:
        pipe = subprocess.PIPE
        client = await asyncio.create_subprocess_exec(*server.client, "app", stdin=pipe, stdout=pipe)
        client.stdin.write(f"{statements}; SELECT 'done';\n".encode())
        await client.stdout.readuntil(b"done\n")
        awaited_count = tracker.observation_count + 4
        await wait_until(lambda: tracker.observation_count >= awaited_count)
        client.stdin.close()
        await client.wait()
    return summarize(tracker)


@pytest.mark.parametrize(
    ("statements", "expected"),
    [
        ("BEGIN; CREATE INDEX ON t (a)", {"t": False}),
        ("BEGIN; ALTER TABLE t RENAME TO old; CREATE TABLE new (); DROP TABLE old", {"t": True}),
        ("CREATE TABLE late (); BEGIN; LOCK late", {"late": True}),
        ("BEGIN; LOCK t IN SHARE UPDATE EXCLUSIVE MODE; UPDATE t SET a = 2", {}),
        ('BEGIN; /* fill */ UPDATE public."t" SET a = length(pg_sleep(2)::text)', {"t": False}),
    ],
)
async def test_postgresql_locks_count_if_they_block_writes(
    postgresql: DatabaseServer, statements: str, expected: dict[str, bool]
) -> None:
    postgresql.run(TABLE)
    assert await observe_after(postgresql, statements) == expected


@pytest.mark.parametrize(
    ("statements", "expected"),
    [
        ("LOCK TABLES t READ", {"t": False}),
        ("LOCK TABLES t WRITE", {"t": True}),
        ("SELECT SLEEP(1) FROM t", {}),
        ("UPDATE `t` SET a = SLEEP(4)", {"t": False}),
        ("ALTER TABLE t ENGINE=MyISAM; UPDATE t SET a = SLEEP(2)", {"t": True}),
    ],
)
async def test_mysql_locks_count_if_they_block_writes(
    mysql: DatabaseServer, statements: str, expected: dict[str, bool]
) -> None:
    mysql.run(TABLE)
    assert await observe_after(mysql, statements) == expected


async def test_a_copying_alter_blocks_writes_and_an_online_one_does_not(mysql: DatabaseServer) -> None:
    mysql.run(TABLE + "".join(f"INSERT INTO t SELECT id + {2**n}, RAND() * 1e9 FROM t;" for n in range(20)))
    assert await observe_after(mysql, "ALTER TABLE t ADD INDEX (a), FORCE, LOCK=NONE") == {}
    assert await observe_after(mysql, "ALTER TABLE t MODIFY a bigint, ALGORITHM=COPY, LOCK=SHARED") == {"t": False}


async def test_a_watched_database_can_be_dropped(server: DatabaseServer) -> None:
    async with watch(server):
        await asyncio.to_thread(server.reset)


@pytest.mark.full
@pytest.mark.parametrize("name", ["postgresql", "mariadb", "mysql9"])
async def test_watching_ends_with_the_server(name: str) -> None:
    with start_server(name) as server:
        tracker = LockTracker()
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            group.create_task(watch_locks(server.execute, server.engine, str(server.directory), tracker))
            await wait_until(lambda: tracker.observation_count)
            server.stop()
