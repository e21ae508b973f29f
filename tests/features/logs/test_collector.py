"""The collector beside a real node loop, with plain processes and with Podman."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest

from swarmlet.features.logs.archive import LogArchive
from swarmlet.features.logs.collector import LogCollector
from swarmlet.features.logs.reader import UNREAD, WITHHELD
from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Phase
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from tests.features.logs.log_builders import Findings, search, texts_of
from tests.node.node_builders import a_reconciler, a_task, stopped
from tests.node.runtime.conftest import podman, podman_engine, processes  # noqa: F401
from tests.node.runtime.runtime_builders import RuntimeHarness, shell

WAIT = "while :; do sleep 600 & wait; done"


@pytest.fixture(params=["processes", pytest.param("podman", marks=pytest.mark.engine)])
def host(request: pytest.FixtureRequest) -> RuntimeHarness:
    harness: RuntimeHarness = request.getfixturevalue(request.param)
    return harness


def a_script(host: RuntimeHarness, script: str, **fields: Any) -> Task:
    template = TaskTemplate(image=host.image, command=shell(script), stop_grace_period_s=5, **fields)
    return a_task().model_copy(update={"service": ServiceId("shop.web"), "template": template})


class Node:
    def __init__(self, host: RuntimeHarness, archive: LogArchive) -> None:
        self.archive, self.secrets = archive, list[bytes]()
        self.collector = LogCollector(archive, host.runtime, ClusterState, lambda _task: self.secrets)
        self.loop = a_reconciler(
            a_task().node,
            "node1",
            host.runtime,
            lambda _task, _status: None,
            on_step=lambda known, _event: self.collector.on_task_step(known),
            before_removal=self.collector.finish,
        )
        self.loop.set_drain_time(0.0)

    async def find(self, condition: Callable[[Findings], object], **query: Any) -> Findings:
        async with asyncio.timeout(60):
            while True:
                await self.collector.catch_up(lambda _source: True)
                if condition(found := search(self.archive, **query)):
                    return found
                await asyncio.sleep(0.02)

    async def find_line(self, text: str) -> Findings:
        await self.find(lambda found: found.matches, grep=f"^{text}$")
        return search(self.archive)


@asynccontextmanager
async def an_agent(host: RuntimeHarness, directory: Path, *tasks: Task) -> AsyncIterator[Node]:
    with closing(LogArchive(directory / "task-logs")) as archive:
        archive.load()
        node = Node(host, archive)
        node.loop.set_desired_tasks(tasks)
        async with asyncio.TaskGroup() as group:
            loops = node.loop.run, node.collector.run, node.collector.report_vanished_containers
            running = [group.create_task(loop()) for loop in loops]
            try:
                yield node
            finally:
                for loop in running:
                    loop.cancel()
                await node.collector.close()


def numbers(first: int, last: int) -> list[str]:
    return [str(number) for number in range(first, last + 1)]


async def signal_and_wait(host: RuntimeHarness, text: str) -> None:
    (container,) = await host.runtime.list()
    await host.runtime.send_signal(container.id, 10)
    async with asyncio.timeout(30):
        while text not in [line.text async for line in host.runtime.logs(container.id, 1, False)]:  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def test_the_last_lines_are_archived_before_the_container_is_removed(
    host: RuntimeHarness, tmp_path: Path
) -> None:
    async with an_agent(host, tmp_path, a_script(host, f"trap 'seq 2 9000; exit' TERM; echo 1; {WAIT}")) as node:
        await node.find_line("1")
        node.loop.set_desired_tasks([])
        async with asyncio.timeout(30):
            while await host.runtime.list():  # noqa: ASYNC110
                await asyncio.sleep(0.01)

        assert (texts_of(search(node.archive)), search(node.archive).gaps) == (numbers(1, 9000), [])


async def test_a_new_agent_neither_loses_nor_repeats_a_line(host: RuntimeHarness, tmp_path: Path) -> None:
    task = a_script(host, f"trap 'seq 101 200' USR1; seq 100; {WAIT}")
    async with an_agent(host, tmp_path, task) as node:
        await node.find_line("100")
    await signal_and_wait(host, "200")

    async with an_agent(host, tmp_path, task) as node:
        found = await node.find_line("200")

    assert (texts_of(found), found.gaps) == (numbers(1, 200), [])


async def test_every_run_of_a_crashing_task_is_archived_once(host: RuntimeHarness, tmp_path: Path) -> None:
    async with an_agent(host, tmp_path, a_script(host, "echo up; echo down; exit 1")) as node:
        found = await node.find(lambda found: len(found.matches) >= 4)
        restarts = node.loop.statuses()[a_task().id].restarts

    assert texts_of(found)[:4] == ["up", "down"] * 2 and len(found.matches) <= 2 * (restarts + 1) and not found.gaps


async def test_long_lines_and_binary_output_stay_whole(host: RuntimeHarness, tmp_path: Path) -> None:
    script = rf"head -c 60000 /dev/zero | tr '\0' x; echo; printf 'a\0b\377\r\n'; echo end; {WAIT}"
    async with an_agent(host, tmp_path, a_script(host, script)) as node:
        assert texts_of(await node.find_line("end")) == ["x" * 60_000, "a\0b\ufffd\r", "end"]


async def test_collection_continues_after_a_writer_has_outrun_it(host: RuntimeHarness, tmp_path: Path) -> None:
    script = f"trap 'yes $(seq -s . 15000) | head -n 400; echo end' USR1; echo begin; {WAIT}"
    task = a_script(host, script)
    async with an_agent(host, tmp_path, task) as node:
        await node.find_line("begin")
    await signal_and_wait(host, "end")

    async with an_agent(host, tmp_path, task) as node:
        found = await node.find(lambda found: len(found.matches) == 2, grep="^(begin|end)$")

    assert found.gaps and all("was rotated" in gap for gap in found.gaps)


async def test_values_are_redacted_before_they_reach_the_disk(host: RuntimeHarness, tmp_path: Path) -> None:
    script = f"trap 'echo first-secret second-secret $API_TOKEN' USR1; echo up; {WAIT}"
    async with an_agent(host, tmp_path) as node:
        node.secrets = [b"first-secret\n"]
        node.loop.set_desired_tasks([a_script(host, script, environment={"API_TOKEN": "hunter2"})])
        await node.find_line("up")
        node.secrets = [b"second-secret"]
        await signal_and_wait(host, "first-secret second-secret hunter2")
        found = await node.find(lambda found: len(found.matches) == 2)

    assert texts_of(found)[1] == "${secret} ${secret} ${API_TOKEN}"


async def test_lines_wait_for_their_secrets_and_are_withheld_without(host: RuntimeHarness, tmp_path: Path) -> None:
    task = a_script(host, f"trap exit TERM; trap 'echo private' USR1; echo up; {WAIT}")
    async with an_agent(host, tmp_path, task) as node:
        await node.find_line("up")
    await signal_and_wait(host, "private")

    async with an_agent(host, tmp_path) as node:
        node.collector.read_secrets = lambda _task: None
        node.loop.set_desired_tasks([task])
        async with asyncio.timeout(30):
            while not await node.collector.catch_up(lambda _source: True):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        assert not search(node.archive).gaps
        node.loop.set_desired_tasks([stopped(task)])
        found = await node.find(lambda found: found.gaps and node.loop.statuses()[task.id].phase is Phase.STOPPED)

    assert texts_of(found) == ["up"] and WITHHELD in found.gaps[0]


async def test_a_container_that_vanishes_while_the_agent_is_down_leaves_a_gap(
    host: RuntimeHarness, tmp_path: Path
) -> None:
    async with an_agent(host, tmp_path, a_script(host, f"echo up; {WAIT}")) as node:
        await node.find_line("up")
    await host.runtime.remove((await host.runtime.list())[0].id)

    async with an_agent(host, tmp_path) as node:
        found = await node.find(lambda found: found.gaps)

    assert texts_of(found) == ["up"] and UNREAD in found.gaps[0]


async def test_an_archive_that_cannot_be_written_does_not_keep_a_container(
    host: RuntimeHarness, tmp_path: Path
) -> None:
    (tmp_path / "task-logs").touch()
    async with an_agent(host, tmp_path, a_script(host, f"trap exit TERM; echo up; {WAIT}")) as node:
        await node.find(lambda _: any(status.phase is Phase.RUNNING for status in node.loop.statuses().values()))
        node.loop.set_desired_tasks([])
        await node.find(lambda _: not node.loop.statuses())
        assert "has failed" in node.collector.problem

        (tmp_path / "task-logs").unlink()
        await node.find(lambda found: texts_of(found) == ["up"] or any(UNREAD in gap for gap in found.gaps))
