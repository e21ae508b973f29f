"""Listings filtered by stack, service or node, and 404 for unknown names."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp.test_utils import TestClient
from typer.testing import CliRunner

from swarmlet.client import ApiError
from swarmlet.main.cli import app
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.objects import DesiredTaskState, Node, NodeStatus, Task
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.transaction import Transaction, put
from tests.api.api_builders import NODE, a_single_node_agent, an_api, cli_environment

Client = TestClient  # type: ignore[type-arg]

COMPOSE = "services:\n  web: {image: web:1}\n"
TEMPLATE = TaskTemplate(image="web:1")
OF_A_REMOVED_STACK = Task(
    id=TaskId("t1"), service=ServiceId("gone.web"), slot=1, node=NODE, revision=TEMPLATE.revision(), template=TEMPLATE,
    desired=DesiredTaskState.STOP, created_at=900.0,
)  # fmt: skip


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Client]:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        node = Node(id=NODE, name="node1", status=NodeStatus.UP, status_since=1.0)
        written = (put(OF_A_REMOVED_STACK.key, OF_A_REMOVED_STACK), put(node.key, node))
        await agent.consensus.submit(Transaction((), written))
        assert (await client.put("/v1/stacks/shop", json={"compose": COMPOSE})).status == 200
        yield client


async def listed(api: Client, path: str) -> list[str]:
    response = await api.get(f"/v1/{path}")
    assert response.status == 200, await response.text()
    return [item["id"] for item in (await response.json())["items"]]


async def test_tasks_of_a_removed_node_are_no_longer_listed(tmp_path: Path) -> None:
    node = Node(id=NodeId("node-2"), name="node2", status=NodeStatus.DOWN, status_since=1.0)
    lost = OF_A_REMOVED_STACK.model_copy(update={"node": node.id})
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await agent.consensus.submit(Transaction((), (put(lost.key, lost), put(node.key, node))))
        assert await listed(api, "tasks?all=1") == [lost.id]

        assert (await api.delete("/v1/nodes/node2")).status == 200

        assert await listed(api, "tasks?all=1") == []


@pytest.mark.parametrize(
    ("path", "said"),
    [
        ("services?stack=none", "there is no stack 'none'; there is shop"),
        ("jobs?stack=none", "there is no stack 'none'; there is shop"),
        ("tasks?stack=none", "there is no stack 'none'; there is shop"),
        ("tasks?service=shop.none", "there is no service 'shop.none'; there is shop.web"),
        ("tasks?node=none", "there is no node 'none'; there is node1"),
        ("tasks?stack=shop&node=none&all=1", "there is no node 'none'; there is node1"),
        ("nodes/none", "there is no node 'none'; there is node1"),
    ],
)
async def test_unknown_name_returns_404(api: Client, path: str, said: str) -> None:
    response = await api.get(f"/v1/{path}")

    assert (response.status, (await response.json())["detail"]) == (404, said)


@pytest.mark.parametrize(
    "path",
    [
        "jobs?stack=shop",
        "tasks?stack=shop",
        "tasks?service=shop.web",
        "tasks?node=node1",
        f"tasks?node={NODE}",
        "tasks",
    ],
)
async def test_known_name_without_matches_gives_an_empty_list(api: Client, path: str) -> None:
    assert await listed(api, path) == []


async def test_tasks_of_a_removed_stack_are_listed_until_collected(api: Client) -> None:
    assert await listed(api, "tasks?service=gone.web&all=1") == ["t1"]
    assert await listed(api, "tasks?stack=gone&all=true") == ["t1"]
    assert await listed(api, "tasks?all=0") == []
    assert (await api.get("/v1/tasks?all=all")).status == 400


@pytest.mark.parametrize(
    "command",
    [
        "service ls none",
        "job ls none",
        "ps none",
        "ps none.web",
        "ps --node none",
        "top none",
        "logs none.web",
    ],
)
async def test_cli_reports_unknown_names(api: Client, command: str) -> None:
    environment = cli_environment(api)

    done = await asyncio.to_thread(CliRunner().invoke, app, command.split(), env=environment)

    assert isinstance(done.exception, ApiError) and "there is " in str(done.exception)


async def test_stack_rm_waits_until_the_stack_is_gone(api: Client) -> None:
    environment = cli_environment(api)

    done = await asyncio.to_thread(CliRunner().invoke, app, ["rm", "shop", "--yes"], env=environment)

    assert done.exit_code == 0 and "shop: removed" in done.stdout
