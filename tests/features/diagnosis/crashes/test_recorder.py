"""The crash recorder together with a node reconciler, on the fake runtime."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from swarmlet.features.diagnosis.crashes import recorder
from swarmlet.features.diagnosis.crashes.archive import CrashArchive
from swarmlet.features.diagnosis.crashes.recorder import CrashRecorder
from swarmlet.features.diagnosis.crashes.snapshots import AGENT_ABSENT_MESSAGE, EvidenceSources
from swarmlet.model.evidence import EvidenceQuery, TaskEvidence, TerminationCause
from swarmlet.model.objects import Task
from swarmlet.model.spec import RestartCondition, RestartPolicy
from swarmlet.node.runtime.interface import ContainerId, RunDiagnostics
from swarmlet.node.settings import Backoff, NodeSettings
from tests.node.node_builders import NODE, a_reconciler, a_task, stopped
from tests.node.runtime.fake_runtime import FakeRuntime

QUICK = NodeSettings(restart=Backoff(0.01, 0.1), exit_doubt_s=0.0, steady_s=0.0, drain_s=0.0)
TASK, ONCE = a_task(), a_task(restart=RestartPolicy(condition=RestartCondition.NEVER))


async def no_notes(_address: str, _since: float) -> None:
    return None


class RecordedNode:
    def __init__(self, folder: Path, runtime: FakeRuntime) -> None:
        self.runtime, self._records = runtime, asyncio.Queue[TaskEvidence]()
        self.secrets: list[bytes] | None = [b"hunter2\n"]
        sources = EvidenceSources(runtime, str(folder), lambda _: (), lambda _: self.secrets, no_notes)
        self.recorder = CrashRecorder(sources, CrashArchive(folder), self._records.put_nowait)
        self.loop = a_reconciler(
            NODE, "alpha", runtime, lambda *_: None, settings=QUICK, on_step=self.recorder.on_task_step
        )

    async def running(self) -> None:
        await self.runtime.until(lambda: self.runtime.running(TASK.id) is not None, 20)

    async def crash(self, last_line: str, exit_code: int | None = 1) -> TaskEvidence:
        await self.running()
        self.runtime.log(TASK.id, last_line)
        self.runtime.exit(TASK.id, exit_code)
        return await self.record()

    async def record(self) -> TaskEvidence:
        return await asyncio.wait_for(self._records.get(), 20)


@asynccontextmanager
async def a_node(folder: Path, task: Task = TASK, runtime: FakeRuntime | None = None) -> AsyncIterator[RecordedNode]:
    node = RecordedNode(folder, runtime or FakeRuntime(clock=time.time))
    node.loop.set_desired_tasks([task])
    async with asyncio.TaskGroup() as group:
        parts = group.create_task(node.loop.run()), group.create_task(node.recorder.run())
        yield node
        for part in parts:
            part.cancel()


@pytest.mark.parametrize(
    ("exit_code", "by", "signal"),
    [(1, "exit", ""), (139, "exit", "SIGSEGV"), (137, "signal", "SIGKILL"), (None, "unknown", "")],
)
async def test_a_crash_record_has_the_termination_cause_and_signal(
    tmp_path: Path, exit_code: int | None, by: str, signal: str
) -> None:
    async with a_node(tmp_path) as node:
        (crash,) = (await node.crash("bye", exit_code)).crashes
        status = node.recorder.attach_last_crash(TASK.id, node.loop.statuses()[TASK.id])

    assert crash.end is not None and (crash.end.by, crash.end.signal) == (by, signal)
    assert status is not None and status.last_crash is not None and status.last_crash.by == by


async def test_a_crash_loop_keeps_the_first_and_latest_crashes_with_their_logs(tmp_path: Path) -> None:
    async with a_node(tmp_path) as node:
        for run in range(7):
            kept = await node.crash(str(run))

    assert [[line.text for line in crashe.lines] for crashe in kept.crashes] == [["6"], ["5"], ["4"], ["3"], ["0"]]


async def test_a_long_line_keeps_its_reason_but_not_its_secret(tmp_path: Path) -> None:
    fields = " ".join(f"id{number}={number}" for number in range(400))
    async with a_node(tmp_path) as node:
        (crash,) = (await node.crash(f'{fields} error="hunter2 is not a licence" {fields}')).crashes

    assert 'error="${secret} is not a licence"' in crash.lines[0].text


async def test_an_ordinary_stop_is_recorded_and_not_gossiped(tmp_path: Path) -> None:
    async with a_node(tmp_path) as node:
        await node.running()
        node.loop.set_desired_tasks([stopped(TASK)])
        (crash,) = (await node.record()).crashes
        status = node.loop.statuses()[TASK.id]

        assert node.recorder.attach_last_crash(TASK.id, status) == status
    assert crash.end is not None and crash.end.by is TerminationCause.STOP and not crash.end.ignored_stop_signal


class HangingRuntime(FakeRuntime):
    async def read_diagnostics(self, container_id: ContainerId) -> RunDiagnostics:
        return await asyncio.Future[RunDiagnostics]()


async def test_a_restart_does_not_wait_for_the_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recorder, "RECORD_TIMEOUT_S", 3600)
    async with a_node(tmp_path, runtime=HangingRuntime()) as node:
        await node.running()

        node.runtime.exit(TASK.id, 1)

        await node.running()


async def test_a_hanging_evidence_source_does_not_block_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recorder, "RECORD_TIMEOUT_S", 0.1)
    async with a_node(tmp_path, runtime=HangingRuntime(clock=time.time)) as node:
        (crash,) = (await node.crash("bye")).crashes

    assert crash.lines[0].text == "bye" and "memory, processes and files: timed out" in crash.missing


async def test_no_secret_reaches_the_disk_even_where_the_node_has_lost_it(tmp_path: Path) -> None:
    async with a_node(tmp_path) as node:
        await node.crash("wrong password hunter2")
        node.secrets = None
        second, first = (await node.crash("wrong password hunter2")).crashes

    assert first.lines[0].text == "wrong password ${secret}" and not second.lines
    assert "hunter2" not in (tmp_path / "t1.json").read_text()


async def test_a_restarted_agent_does_not_record_a_crash_again(tmp_path: Path) -> None:
    async with a_node(tmp_path, ONCE) as node:
        before = await node.crash("bye")

    async with a_node(tmp_path, ONCE, node.runtime) as node:
        recalled, met_again = await node.record(), await node.record()
        (reported,) = (await node.recorder.query_evidence(EvidenceQuery(services=("demo.*",)))).tasks

    assert recalled == met_again == before and reported.crashes == before.crashes and reported.now is not None


async def test_a_crash_while_the_agent_was_down_omits_later_node_state(tmp_path: Path) -> None:
    async with a_node(tmp_path, ONCE) as node:
        await node.running()
    node.runtime.exit(TASK.id, 2)

    async with a_node(tmp_path, ONCE, node.runtime) as node:
        (crash,) = (await node.record()).crashes

    assert AGENT_ABSENT_MESSAGE in crash.missing and not crash.disks
