"""Requests that are no deploy leave an event with their author."""

import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import TestClient

from swarmlet.model.objects import Node, NodeStatus
from swarmlet.model.transaction import build_write
from tests.api.api_builders import NODE, a_single_node_agent, an_api

Api = TestClient[Any, Any]
COMPOSE = "services: {web: {image: 'web:1'}, db: {image: 'db:1'}}"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Api]:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        node = Node(id=NODE, name="node1", status=NodeStatus.UP, status_since=time.time())
        await agent.consensus.submit(build_write(node, None))
        assert (await client.put("/v1/stacks/shop", json={"compose": COMPOSE})).ok
        yield client


async def read_events(api: Api) -> list[str]:
    """Return the texts of the events, without their author, who is the same for all."""
    entries = (await (await api.get("/v1/activity")).json())["items"]
    author = (await (await api.get("/v1/stacks/shop/deployments/1")).json())["author"]
    assert all(entry["text"].startswith(f"{author} ") for entry in entries)
    return [entry["text"].removeprefix(f"{author} ") for entry in entries]


async def test_scaling_is_an_event_unless_it_changes_nothing(api: Api) -> None:
    for replicas in (3, 3):
        assert (await api.patch("/v1/services/shop.web", json={"replicas": replicas})).ok

    assert await read_events(api) == ["scaled shop.web from 1 to 3"]


async def test_a_change_of_variables_is_an_event_without_their_values(api: Api) -> None:
    for _ in range(2):
        assert (await api.patch("/v1/stacks/shop/env", json={"values": {"A": "hush", "B": "hush"}})).ok

    assert await read_events(api) == ["changed the variables A, B of shop"]


async def test_a_drain_and_its_end_are_events(api: Api) -> None:
    for _ in range(2):
        assert (await api.put("/v1/nodes/node1/drain", json={})).ok
    assert (await api.patch("/v1/nodes/node1", json={"labels": {"disk": "ssd"}})).ok
    assert (await api.patch("/v1/nodes/node1", json={"cordoned": False})).ok

    assert await read_events(api) == ["began to drain node node1", "ended the drain of node node1"]


async def test_restarts_stops_and_starts_are_events(api: Api) -> None:
    assert (await api.post("/v1/services/shop.web/restart")).ok
    assert (await api.post("/v1/stacks/shop/restart", json={"services": ["db"]})).ok
    for action in ("stop", "stop", "start"):
        assert (await api.post(f"/v1/stacks/shop/{action}", json={})).ok

    assert await read_events(api) == [
        "began a rolling restart of shop.web",
        "restarted shop.db",
        "stopped shop",
        "started shop",
    ]


async def test_a_stopped_service_is_neither_scaled_nor_rolled_and_the_reply_says_why(api: Api) -> None:
    assert (await api.post("/v1/stacks/shop/stop", json={})).ok

    scaled = await api.patch("/v1/services/shop.web", json={"replicas": 3})
    rolled = await api.post("/v1/services/shop.web/restart")

    assert (scaled.status, rolled.status) == (409, 409)
    assert (await scaled.json())["detail"] == (
        "shop.web is stopped, so scaling it would do nothing. Run 'swarmlet start shop.web' first."
    )
    assert await read_events(api) == ["stopped shop"]


async def test_a_full_store_still_takes_the_requests_that_free_it(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        node = Node(id=NODE, name="node1", status=NodeStatus.UP, status_since=time.time())
        await agent.consensus.submit(build_write(node, None))
        assert (await api.put("/v1/stacks/shop", json={"compose": COMPOSE})).ok
        agent.consensus.quota.size_bytes_max = 1

        assert (await api.patch("/v1/services/shop.web", json={"replicas": 0})).ok
        assert (await api.post("/v1/stacks/shop/stop", json={})).ok
        assert not (await api.patch("/v1/stacks/shop/env", json={"values": {"A": "1"}})).ok

        assert await read_events(api) == ["scaled shop.web from 1 to 0", "stopped shop"]
