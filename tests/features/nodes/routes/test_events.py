"""The event stream delivers all changes, resumes after a disconnect, and reports changes it no longer has."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest
from aiohttp import ClientResponse
from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.raft.core.durable import Membership, Snapshot
from swarmlet.cluster.raft.core.events import Persist
from swarmlet.cluster.raft.storage import RaftStorage
from swarmlet.cluster.store import Store
from swarmlet.cluster.store.history import CHANGES_MAX
from swarmlet.features.nodes.routes.events import diff_observed_state
from swarmlet.features.nodes.schema.cluster import EventView
from swarmlet.model.ids import RevisionHash, TaskId
from swarmlet.model.observed import ObservedState, Phase, TaskStatus
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, Put, Transaction
from tests.api.api_builders import NODE, a_single_node_agent, an_api
from tests.workloads.controllers.controllers_builders import APP, an_observed_node

DEADLINE_S = 30.0
Frame = tuple[int | None, EventView]


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[AgentContext]:
    async with a_single_node_agent(tmp_path) as agent:
        yield agent


async def write(agent: AgentContext, *operations: Put | Delete) -> int:
    return (await agent.consensus.submit(Transaction((), operations, reason="test"))).revision


async def frames(response: ClientResponse, count: int) -> list[Frame]:
    """Read the next `count` events with their IDs."""
    found: list[Frame] = []
    event_id: int | None = None
    while len(found) < count:
        assert not response.content.at_eof(), "the stream has ended"
        async with asyncio.timeout(DEADLINE_S):
            line = (await response.content.readline()).decode().rstrip("\n")
        if line.startswith("id: "):
            event_id = int(line[4:])
        elif line.startswith("data: "):
            found.append((event_id, EventView.model_validate_json(line[6:])))
            event_id = None
        elif not line:
            event_id = None
    return found


async def test_a_stream_begins_at_the_revision_asked_for(server: AgentContext) -> None:
    start = await write(server, Put("kv/a", b"1"))
    await write(server, Put("kv/b", b"2"))
    await write(server, Delete("kv/a"))

    async with an_api(server) as client, client.get("/v1/events", headers={"Last-Event-ID": str(start)}) as response:
        events = await frames(response, 2)

    assert [(event_id, event.kind, event.key) for event_id, event in events] == [
        (start + 1, "put", "kv/b"),
        (start + 2, "delete", "kv/a"),
    ]


async def test_event_id_is_sent_only_at_the_end_of_a_transaction(server: AgentContext) -> None:
    start = await write(server, Put("kv/a", b"1"))
    revision = await write(server, *(Put(f"kv/{key}", b"2") for key in "bcd"))

    async with an_api(server) as client, client.get(f"/v1/events?from={start}") as response:
        ids = [event_id for event_id, _ in await frames(response, 3)]

    assert ids == [None, None, revision], "only the end of the transaction is a place to resume from"


async def test_stream_without_a_start_revision_reports_the_current_one(server: AgentContext) -> None:
    revision = await write(server, Put("kv/a", b"1"))

    async with an_api(server) as client, client.get("/v1/events") as response:
        assert await response.content.readline() == f"id: {revision}\n".encode()


async def test_compacted_revision_returns_410(server: AgentContext) -> None:
    await write(server, Put("kv/a", b""))
    for start in range(0, CHANGES_MAX, 1_000):
        await write(server, *(Put(f"kv/{start + number}", b"") for number in range(1_000)))

    async with an_api(server) as client, client.get("/v1/events?from=0") as response:
        problem = await response.json()

    assert response.status == 410
    assert "not all changes after revision 0 are kept" in problem["detail"]


async def test_future_revision_returns_410(server: AgentContext) -> None:
    await write(server, Put("kv/a", b""))

    async with an_api(server) as client, client.get("/v1/events?from=77") as response:
        assert response.status == 410


@pytest.mark.parametrize("ahead", [-1, 1], ids=["which went back", "which went on"])
async def test_stream_ends_with_a_compacted_event_when_the_store_is_replaced(server: AgentContext, ahead: int) -> None:
    revision = await write(server, Put("kv/a", b"1"))
    other = Store()
    for index in range(revision + ahead):
        other.apply(index + 1, Transaction((), (Put("kv/other", b""),)))

    async with an_api(server) as client, client.get("/v1/events") as response:
        assert (await response.content.readline()).startswith(f"id: {revision}".encode())
        server.consensus.machine.replace_diverged_state(Store.restore(other.snapshot()))
        ((event_id, event),) = await frames(response, 1)
        rest = await response.content.read()

    assert (event_id, event.kind) == (None, "compacted")
    assert rest.strip() == b"", "the stream ends with it"


async def test_invalid_revision_is_rejected(server: AgentContext) -> None:
    async with an_api(server) as client, client.get("/v1/events?from=soon") as response:
        assert response.status == 400


async def test_restarted_agent_replays_only_events_after_its_snapshot(tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent:
        for number in range(3):
            revision = await write(agent, Put(f"kv/{number}", b"1"))
        snapshot = Snapshot(
            agent.consensus.applied_index, 1, Membership(frozenset({NODE})), agent.consensus.store.snapshot()
        )
        await write(agent, Put("kv/after", b"1"))
    with closing(RaftStorage.open(tmp_path / "raft.db")) as storage:
        storage.load()
        storage._database.write([Persist(0, None, None, (), snapshot, snapshot.last_index)])

    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as client:
        await agent.consensus.read_barrier()
        async with client.get(f"/v1/events?from={revision}") as response:
            ((event_id, event),) = await frames(response, 1)
        async with client.get(f"/v1/events?from={revision - 1}") as response:
            assert response.status == 410

    assert (event_id, event.key) == (revision + 1, "kv/after")


def test_event_omits_unknown_health() -> None:
    idle = an_observed_node("n1")
    status = TaskStatus(task=TaskId("t1"), service=APP, revision=RevisionHash("r"), phase=Phase.PULLING)
    pulling = replace(idle, tasks={status.task: status})

    (event,) = diff_observed_state(
        ObservedState({idle.id: idle}),
        ObservedState({idle.id: pulling}),
        ClusterState.from_entries([], 0),
        revision=1,
        now=0.0,
    )

    assert event.message == "web.app on n1: pulling"
