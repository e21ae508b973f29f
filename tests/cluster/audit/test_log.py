"""A node's audit log: persistence, retention and disk failures."""

import asyncio
import errno
import stat
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from swarmlet.cluster.audit import log as audit_log
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.audit.records import TEXT_LENGTH_MAX, AuditOutcome, AuditQuery
from tests.cluster.in_process_nodes import until

SMALL_BYTES = 200_000


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_log, "FLUSH_WITHIN_S", 60)


@asynccontextmanager
async def a_log(directory: Path) -> AsyncIterator[AuditLog]:
    audit = AuditLog(directory, "node1", SMALL_BYTES)
    running = asyncio.create_task(audit.run())
    await asyncio.sleep(0)
    try:
        yield audit
    finally:
        running.cancel()
        await asyncio.wait([running])
        assert running.cancelled()


async def targets(audit: AuditLog, **query: object) -> list[str]:
    return [record.target for record in (await audit.find(AuditQuery(**query))).records]


async def flood(audit: AuditLog, who: str, target: str, outcome: AuditOutcome) -> None:
    for _ in range(20):
        for _ in range(100):
            audit.record(who, "PUT", target, outcome)
        await audit.flush()


async def test_records_survive_a_restart_in_owner_only_files(tmp_path: Path) -> None:
    async with a_log(tmp_path) as audit:
        audit.record("ann", "PUT", "a", "done")
        audit.record("", "PUT", "b", "denied")

    async with a_log(tmp_path) as audit:
        audit.record("ann", "PUT", "c", "done")

        assert await targets(audit) == ["a", "b", "c"]
        assert await targets(audit, limit=2) == ["b", "c"]
        assert await targets(audit, who="a*", outcome="done") == ["a", "c"]
        assert await targets(audit, until=1.0) == []
    assert {stat.S_IMODE(entry.stat().st_mode) for entry in audit.directory.iterdir()} == {0o600}


async def test_a_line_truncated_by_a_crash_does_not_affect_other_records(tmp_path: Path) -> None:
    async with a_log(tmp_path) as audit:
        audit.record("ann", "PUT", "a", "done")
    (file,) = audit.directory.iterdir()
    file.write_bytes(b"\0\xff\n" + file.read_bytes() + b'{"sequence":')

    async with a_log(tmp_path) as audit:
        audit.record("ann", "PUT", "b", "done")

    assert await targets(AuditLog(tmp_path, "node1")) == ["a", "b"]


async def test_a_cursor_gets_each_record_once_while_others_are_written(tmp_path: Path) -> None:
    async with a_log(tmp_path) as audit:
        seen, cursor = [], 0
        for turn in range(60):
            for number in range(turn * 10, min(turn * 10 + 10, 400)):
                audit.record("ann", "PUT", str(number), ("done", "denied", "read")[number % 3])
            _, page = await asyncio.gather(audit.flush(), audit.find(AuditQuery(after=cursor, limit=7)))
            seen, cursor = seen + [int(record.target) for record in page.records], page.cursor
            assert not page.has_gap

    assert seen == list(range(400))


@pytest.mark.parametrize(
    "who, target, outcome",
    [("", "x", "denied"), ("eve", "x", "refused"), ("eve", "x", "read")],
)
async def test_t5_1_a_flood_neither_evicts_change_records_nor_fills_the_disk(
    tmp_path: Path, who: str, target: str, outcome: AuditOutcome
) -> None:
    async with a_log(tmp_path) as audit:
        audit.record("eve", "DELETE", "/v1/stacks/shop", "done")
        cursor = (await audit.find(AuditQuery())).cursor

        await flood(audit, who, target, outcome)

        assert await targets(audit, action="DELETE") == ["/v1/stacks/shop"]
        assert sum(entry.stat().st_size for entry in audit.directory.iterdir()) < SMALL_BYTES / 3
        assert (await audit.find(AuditQuery(after=cursor))).has_gap


async def test_t5_2_caller_text_cannot_inject_log_lines_or_terminal_escapes(tmp_path: Path) -> None:
    async with a_log(tmp_path) as audit:
        audit.record("eve", "PUT", '\n{"who":"ann"}\x1b[2J\udcff' + "x" * 9_000, "denied")

    (target,) = await targets(AuditLog(tmp_path, "node1"))
    assert target.isprintable() and len(target) == TEXT_LENGTH_MAX


async def test_t5_5_a_full_disk_buffers_records_and_reports_losses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_space(_descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(audit_log, "BUFFERED_RECORDS_MAX", 2)
    async with a_log(tmp_path) as audit:
        with monkeypatch.context() as full:
            full.setattr("os.fdatasync", no_space)
            for target in "abc":
                audit.record("ann", "PUT", target, "done")
            await audit.flush()

            assert "2 records are buffered in memory, 1 are lost" in audit.problems()[0]
            assert await targets(audit) == ["a", "b"]
        await until(lambda: not audit.problems())

    found = (await AuditLog(tmp_path, "node1").find(AuditQuery())).records
    assert [(record.action, record.target) for record in found] == [
        ("PUT", "a"),
        ("PUT", "b"),
        ("audit.lost", "changes"),
    ]
