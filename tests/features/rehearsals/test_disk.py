"""Profiles of files and SQLite databases, and SQLite's locks, through the helper's real jail."""

import asyncio
import hashlib
import os
import sqlite3
import threading
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest
from msgspec import json

from swarmlet.features.rehearsals.core.parts import join_parts
from swarmlet.features.rehearsals.core.profiles import (
    Engine,
    IndexCheck,
    TableLock,
    TablePlan,
    TableProfile,
    VolumeProfile,
)
from swarmlet.features.rehearsals.disk import files, sqlite, sqlite_reader
from swarmlet.features.rehearsals.disk.messages import PROGRAM, ReadVolume, VolumePlan, WatchSqlite, plan_volume
from swarmlet.features.rehearsals.disk.server_files import find_data_directories
from swarmlet.features.rehearsals.disk.volume import profile_directory
from swarmlet.features.volumes.storage.store import VolumeStore
from tests.features.volumes.storage.conftest import open_store
from tests.features.volumes.storage.support import FIRST, create

READ = ReadVolume(VolumePlan("data"))
DAMAGED = b"SQLite format 3\0" + b"x" * 5000
USERS = """
CREATE TABLE users (id INTEGER PRIMARY KEY, email TEXT);
WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20000)
INSERT INTO users SELECT i, i || '@example.com' FROM n;
"""


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[VolumeStore]:
    async for opened in open_store(tmp_path / "node"):
        yield opened


def connect(root: Path, script: str) -> closing[sqlite3.Connection]:
    """Connect as an application that never waits for a lock, and has a collation and a function of its own."""
    connection = sqlite3.connect(root / "app", timeout=0, isolation_level=None, check_same_thread=False)
    connection.create_collation("own", lambda left, right: (left < right) - (left > right))
    connection.create_function("own", 1, str, deterministic=True)
    connection.executescript(f"PRAGMA synchronous = OFF; {script}")
    return closing(connection)


def tables_after(root: Path, script: str, *plans: TablePlan) -> dict[str, TableProfile]:
    with connect(root, script):
        profile = profile_directory(root, ReadVolume(VolumePlan("data", plans)))
    assert not profile.errors
    return {table.name: table for table in profile.databases[0].tables}


def write_files(root: Path, *paths: str) -> None:
    for path in paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(os.fsencode(path))


def list_paths(profile: VolumeProfile) -> set[str]:
    return {file.path for file in profile.files}


async def profile_in_jail(store: VolumeStore) -> VolumeProfile:
    async with store.inspect(FIRST, PROGRAM) as job:
        await job.write(json.encode(READ))
        job.close_input()
        output = b""
        while chunk := await job.read():
            output += chunk
        await job.wait()
    return join_parts("data", json.Decoder(VolumeProfile).decode_lines(output))


async def test_hostile_files_are_listed_without_being_followed(store: VolumeStore) -> None:
    root = await create(store, sparse=b"", secret=DAMAGED)
    os.truncate(root / "sparse", 1 << 40)
    os.mkfifo(root / "fifo")
    (root / "link").symlink_to("/")
    write_files(root, os.fsdecode(b"\xff"), r"\xff")

    profile = await profile_in_jail(store)

    assert list_paths(profile) == {"sparse", "secret", "link", r"\xff", r"\x5cxff"}
    assert profile.are_files_sampled
    assert not profile.errors


@pytest.mark.parametrize("written_path", ["secret", "secret-wal"])
def test_an_unreadable_database_is_a_plain_file_until_it_is_written(tmp_path: Path, written_path: str) -> None:
    (tmp_path / "secret").write_bytes(DAMAGED)
    first = join_parts("data", [profile_directory(tmp_path, READ)])
    request = ReadVolume(plan_volume(first, {}))
    assert (list_paths(first), first.errors) == ({"secret"}, ())
    assert profile_directory(tmp_path, request) == first

    (tmp_path / written_path).write_bytes(DAMAGED * 2)

    (error,) = profile_directory(tmp_path, request).errors
    assert "could not be read" in error and "secret" not in error


@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
def test_indexes_are_checked_unless_that_takes_the_application(tmp_path: Path, journal: str) -> None:
    script = f"""
        PRAGMA journal_mode = {journal}; {USERS}
        CREATE INDEX "an other order" ON users (email, id);
        CREATE TABLE names AS SELECT email FROM users;
        CREATE INDEX intact ON names (email COLLATE NOCASE);
        CREATE TABLE words AS SELECT email FROM users;
        CREATE INDEX own_order ON words (email COLLATE own);
        CREATE TABLE tags AS SELECT email FROM users;
        CREATE INDEX own_function ON tags (own(email));
        PRAGMA writable_schema = ON;
        UPDATE sqlite_master SET sql = replace(sql, 'email,', 'email DESC,') WHERE name = 'an other order';
    """
    with connect(tmp_path, script):
        (database,) = profile_directory(tmp_path, READ).databases

    assert database.indexes == IndexCheck(damaged=("an other order",), unchecked=("own_function", "own_order"))


def test_indexes_are_not_checked_without_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite, "INDEX_CHECKS_S_MAX", 0.0)
    with connect(tmp_path, f"{USERS} CREATE INDEX by_email ON users (email);"):
        (database,) = profile_directory(tmp_path, READ).databases

    assert database.indexes == IndexCheck(damaged=(), unchecked=("by_email",))


def test_a_database_that_becomes_unreadable_is_an_error(tmp_path: Path) -> None:
    with connect(tmp_path, "CREATE TABLE t (a)"):
        first = profile_directory(tmp_path, READ)
    (tmp_path / "app").write_bytes(DAMAGED)

    (error,) = profile_directory(tmp_path, ReadVolume(plan_volume(first, {}))).errors
    assert "SQLITE_NOTADB" in error


@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
async def test_an_exclusively_locked_database_is_read_like_a_closed_one(store: VolumeStore, journal: str) -> None:
    root = await create(store)
    with connect(root, f"PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = {journal}; {USERS}"):
        locked = await profile_in_jail(store)

    assert locked == await profile_in_jail(store)
    assert locked.databases[0].tables[0].row_count == 20000
    assert [path.name for path in root.iterdir()] == ["app"]


@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
async def test_a_writer_neither_fails_nor_falsifies_the_profile(store: VolumeStore, journal: str) -> None:
    root = await create(store)
    is_done = threading.Event()

    def move_rows() -> None:
        while not is_done.wait(0.02):
            # The filler takes over the pages of the rows, which then return on other pages.
            application.executescript("""
                BEGIN; CREATE TEMP TABLE moved AS SELECT * FROM users; DELETE FROM users;
                CREATE TABLE filler AS SELECT randomblob(abs(random() % 300000));
                INSERT INTO users SELECT * FROM moved; DROP TABLE moved; DROP TABLE filler; COMMIT;
            """)

    with connect(root, f"PRAGMA journal_mode = {journal}; PRAGMA wal_autocheckpoint = 1; {USERS}") as application:
        quiet = await profile_in_jail(store)
        writer = asyncio.create_task(asyncio.to_thread(move_rows))
        try:
            busy = await profile_in_jail(store)
        finally:
            is_done.set()
            await writer

    assert not busy.errors
    assert busy.databases[0].tables == quiet.databases[0].tables


@pytest.mark.parametrize(
    ("script", "blocks_reads"),
    [
        ("BEGIN IMMEDIATE", False),
        ("BEGIN EXCLUSIVE", True),
        ("PRAGMA journal_mode = WAL; BEGIN EXCLUSIVE", False),
    ],
)
async def test_write_locks_are_seen(store: VolumeStore, script: str, blocks_reads: bool) -> None:
    root = await create(store)
    async with asyncio.timeout(60), store.inspect(FIRST, PROGRAM) as job:
        await job.write(json.encode(WatchSqlite(("app",))))
        job.close_input()
        assert (await job.read()).startswith(b"[]")
        with connect(root, f"CREATE TABLE t (a); {script}"):
            locks: list[TableLock] = []
            while not locks or locks[0].duration_s < 0.3:
                locks = json.decode((await job.read()).splitlines()[-1], type=list[TableLock])

    assert (locks[0].database, locks[0].blocks_reads) == ("app", blocks_reads)


def test_a_half_written_transaction_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite_reader, "BUSY_TIMEOUT_S", 0.05)
    with connect(tmp_path, f"{USERS} PRAGMA cache_size = 1; BEGIN; UPDATE users SET email = upper(email)"):
        profile = profile_directory(tmp_path, READ)

    assert not profile.databases
    assert "middle of a write" in profile.errors[0]


def test_unusual_tables_are_read(tmp_path: Path) -> None:
    script = """
        CREATE TABLE "a""b" (k TEXT COLLATE own PRIMARY KEY, v CHECK (own(k) != ''), g AS (own(k))) WITHOUT ROWID;
        INSERT INTO "a""b" VALUES ('x', CAST(x'ff41' AS TEXT)), ('y', ''), ('z', NULL);
        CREATE TABLE hidden (rowid, oid, _rowid_); INSERT INTO hidden VALUES (1.5, x'00', 'é');
        CREATE VIEW endless AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT i FROM n;
    """
    quoted, hidden = tables_after(tmp_path, script).values()

    assert set(quoted.sample) == {("x", "ff41", None), ("y", "", None), ("z", None, None)}
    assert [column.totals and column.totals.value_count for column in quoted.columns] == [3, 1, None]
    assert hidden.sample == (("1.5", "00", "é"),)


@pytest.mark.parametrize("option", ["", "WITHOUT ROWID"])
def test_a_scan_continues_after_a_large_value(tmp_path: Path, option: str) -> None:
    script = USERS.replace("TEXT)", f"TEXT) {option}") + "UPDATE users SET email = zeroblob(1e6) WHERE id % 5000 = 0"

    assert tables_after(tmp_path, script)["users"].row_count == 20000


@pytest.mark.parametrize("module", ["fts4", "fts5"])
def test_rebuilding_a_search_index_changes_nothing(tmp_path: Path, module: str) -> None:
    script = f"""
        CREATE VIRTUAL TABLE IF NOT EXISTS main.notes USING {module}(body);
        INSERT INTO notes VALUES ('one'); INSERT INTO notes VALUES ('two');
    """
    before = tables_after(tmp_path, script)
    after = tables_after(tmp_path, "UPDATE notes SET rowid = rowid + 9; INSERT INTO notes(notes) VALUES ('rebuild')")

    assert after == before
    assert after["notes"].sample == (("one",), ("two",))


def test_constraints_survive_a_rebuild_in_another_style(tmp_path: Path) -> None:
    first = """
        CREATE TABLE t (id INTEGER PRIMARY KEY, a UNIQUE CHECK(a>0), b DEFAULT 'check (' REFERENCES t);
        CREATE INDEX i ON t(lower(b)) WHERE a>1;
    """
    second = """
        DROP TABLE t;
        CREATE TABLE t (id, "a", b, PRIMARY KEY (id), check ("a" /* ) */ > 0), FOREIGN KEY (b) REFERENCES t (id));
        CREATE UNIQUE INDEX j ON t (a); CREATE INDEX k ON "t" (LOWER("b")) WHERE a > 1;
    """
    before = tables_after(tmp_path, first)["t"].constraints

    assert len(before) == 5
    assert set(tables_after(tmp_path, second)["t"].constraints) == set(before)


def test_a_table_without_totals_has_the_same_sample_and_buckets(tmp_path: Path) -> None:
    whole = tables_after(tmp_path, USERS)["users"]
    plan = TablePlan("app", "users", whole.key, whole.sample_divisor, has_totals=False)
    sampled = tables_after(tmp_path, "", plan)["users"]

    assert [column.totals for column in sampled.columns] == [None, None]
    assert (sampled.sample, sampled.bucket_counts) == (whole.sample, whole.bucket_counts)
    assert 1000 < len(whole.sample) < 1500 and min(whole.bucket_counts) > 0


def test_moved_files_stay_in_the_sample(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_files(tmp_path / "old", *map(str, range(100)))
    with monkeypatch.context() as patch:
        patch.setattr(files, "FILES_MAX", 20)
        before = profile_directory(tmp_path, READ)
    (tmp_path / "old").rename(tmp_path / "new")

    after = profile_directory(tmp_path, ReadVolume(plan_volume(before, {})))

    assert after.file_count == 100 and 0 < len(after.files) <= 20
    assert [file.digest for file in after.files] == [file.digest for file in before.files]


def test_delivered_files_are_left_out_unless_edited_or_listed_earlier(tmp_path: Path) -> None:
    write_files(tmp_path, "upload")
    earlier = profile_directory(tmp_path, READ)
    write_files(tmp_path, "code")
    (tmp_path / "edited").write_text("by the service")
    delivered = {name: f"file:{hashlib.sha256(name.encode()).hexdigest()}" for name in ("upload", "code", "edited")}

    profile = profile_directory(tmp_path, ReadVolume(plan_volume(earlier, delivered)))

    assert list_paths(profile) == {"upload", "edited"}


def test_only_the_files_of_running_servers_are_left_out(tmp_path: Path) -> None:
    served = ("17/main/PG_VERSION", "17/main/global/pg_control")
    logs = ("wal/archive_status/1.done", "wal/0001", "PG_17_202406281/5/1", "bin.index", "bin.000001")
    others = ("old/ibdata1", "old/mysql/user.ibd", "invoice.000001")
    write_files(tmp_path, *served, *logs, *others)

    directories = {directory.path: directory.engine for directory in find_data_directories(tmp_path)}
    profile = profile_directory(tmp_path, ReadVolume(READ.plan, ("17/main",), frozenset(Engine)))

    assert directories == {"17/main": Engine.POSTGRESQL, "old": Engine.MYSQL}
    assert list_paths(profile) == set(others)
    assert list_paths(profile_directory(tmp_path, READ)) == {*served, *logs, *others}
