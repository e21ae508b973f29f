"""A task's log and output over HTTP: complete lines, errors before the first line, and streams that are interrupted."""

from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest
from aiohttp import ClientPayloadError
from aiohttp.test_utils import TestClient
from structlog.testing import capture_logs

from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.transport import PeerUnavailable
from swarmlet.features.logs.component import LogsComponent
from swarmlet.features.logs.endpoints import LogChunk, LogStreamQuery
from swarmlet.model.ids import ServiceId, TaskId
from swarmlet.model.objects import Task
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.transaction import Transaction, put
from swarmlet.node.loop import NoContainerYet
from swarmlet.node.runtime.interface import LogLine
from swarmlet.node.task_calls import TaskRpc
from tests.api.api_builders import NODE, a_single_node_agent, an_api, with_service
from tests.features.stacks.log_chunks import a_chunk

TEMPLATE = TaskTemplate(image="web:1")
TASK = Task(
    id=TaskId("t1"), service=ServiceId("shop.web"), slot=1, node=NODE, revision=TEMPLATE.revision(), template=TEMPLATE,
    created_at=900.0,
)  # fmt: skip
LINE = LogLine(at=1.0, stream="stdout", text="hello")


LogStreamer = Callable[[Task, int | None, bool], AsyncGenerator[LogLine, None]]


async def with_task(agent: AgentContext, logs: LogStreamer) -> AbstractAsyncContextManager[TestClient]:  # type: ignore[type-arg]
    await agent.consensus.submit(Transaction((), (put(TASK.key, TASK),)))
    return an_api(with_service(agent, TaskRpc, logs=logs))


def failing(error: Exception, *lines: LogLine) -> LogStreamer:
    async def logs(_task: Task, _tail: int | None, _follow: bool) -> AsyncGenerator[LogLine, None]:
        for line in lines:
            yield line
        raise error

    return logs


@pytest.mark.parametrize("failure", [PeerUnavailable(NODE, "gone"), ValueError("a fault of ours")])
async def test_interrupted_log_aborts_the_response(tmp_path: Path, failure: Exception) -> None:
    async with a_single_node_agent(tmp_path) as agent, await with_task(agent, failing(failure, LINE, LINE)) as api:
        with capture_logs() as logged:
            async with api.get("/v1/tasks/t1/output") as response:
                with pytest.raises(ClientPayloadError):
                    await response.read()

    assert response.status == 200
    assert [line["event"] for line in logged] == ["response_interrupted"]


async def test_error_before_the_first_line_is_a_problem_document(tmp_path: Path) -> None:
    async with (
        a_single_node_agent(tmp_path) as agent,
        await with_task(agent, failing(NoContainerYet(TASK.id, "it is being pulled"))) as api,
    ):
        response = await api.get("/v1/tasks/t1/output")

        assert (response.status, response.content_type) == (404, "application/problem+json")


@pytest.mark.parametrize(
    ("query", "asked"),
    [
        ("", (None, False)),
        ("?follow=0&tail=0", (0, False)),
        ("?follow=false", (None, False)),
        ("?follow=1&tail=20", (20, True)),
        ("?follow=true", (None, True)),
    ],
)
async def test_a_tasks_log_is_a_part_of_its_stacks_stream(
    tmp_path: Path, query: str, asked: tuple[int | None, bool]
) -> None:
    seen: list[tuple[str, str, int | None, bool]] = []

    async def chunks() -> AsyncGenerator[LogChunk, None]:
        yield a_chunk("${secret}")

    async def stream(stack: str, query: LogStreamQuery) -> AsyncGenerator[LogChunk, None]:
        seen.append((stack, query.only, query.tail, query.follow))
        return chunks()

    async with a_single_node_agent(tmp_path) as agent:
        with_logs = with_service(agent, LogsComponent, stream=stream)
        async with await with_task(with_logs, failing(ValueError("not to be asked"))) as api:
            response = await api.get(f"/v1/tasks/t1/logs{query}")

            assert (await response.json(content_type=None))["text"] == "${secret}"

    assert seen == [("shop", "t1", *asked)]


@pytest.mark.parametrize(
    ("query", "named"), [("follow=yes", "follow"), ("follow=", "follow"), ("tail=%C2%B2", "tail"), ("tail=-1", "tail")]
)
async def test_invalid_query_parameter_is_rejected_by_name(tmp_path: Path, query: str, named: str) -> None:
    async with (
        a_single_node_agent(tmp_path) as agent,
        await with_task(agent, failing(ValueError("not to be asked"))) as api,
    ):
        response = await api.get(f"/v1/tasks/t1/logs?{query}")

        assert response.status == 400
        assert (await response.json())["detail"].startswith(f"{named} is ")
