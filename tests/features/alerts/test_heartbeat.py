"""A heartbeat in a real store reaches a real HTTP server, and gets nothing else."""

import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from lab.webhook import PATH, Webhook
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import DutyCounters, Term
from swarmlet.features.alerts.core.deliveries import find_unsent_results
from swarmlet.features.alerts.heartbeat import HeartbeatSender
from swarmlet.model.activity import build_activity
from tests.api.api_builders import a_single_node_agent, an_api
from tests.cluster.in_process_nodes import until
from tests.features.alerts.test_routes import look


@pytest.fixture
def monitor() -> Iterator[Webhook]:
    with closing(Webhook()) as monitor:
        monitor.address |= {"kind": "heartbeat", "url": f"{monitor.address['url']}?status=up&msg=OK&ping="}
        yield monitor


@asynccontextmanager
async def a_sender(agent: AgentContext, term_number: int) -> AsyncIterator[HeartbeatSender]:
    term = Term(term_number, agent.consensus, agent.clocks, DutyCounters())
    async with term.resources:
        yield HeartbeatSender(term, agent.consensus, agent.vault, agent.outbound)


async def test_url_is_called_as_given_and_stays_secret(tmp_path: Path, monitor: Webhook) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await api.put("/v1/receivers/pulse", json={"address": monitor.address})
        async with a_sender(agent, agent.consensus.raft.term) as sender:
            sender.start_due([], [])
            await until(lambda: monitor.gets)

        assert PATH not in await (await api.get("/v1/receivers")).text()
        assert not any(PATH.encode() in stored.value for stored in agent.consensus.store.scan(""))
    assert [request.path for request in monitor.gets] == [f"{PATH}?status=up&msg=OK&ping="]


async def test_former_leader_does_not_call(tmp_path: Path, monitor: Webhook) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await api.put("/v1/receivers/pulse", json={"address": monitor.address})
        async with a_sender(agent, agent.consensus.raft.term - 1) as sender:
            sender.start_due([], [])
            await until(lambda: sender.list_problems() or monitor.gets)

    assert not monitor.gets


@pytest.mark.parametrize(
    ("status", "reply", "expected"), [(200, b"OK (not found)", "knows no check"), (404, b'{"ok":false}', "status 404")]
)
async def test_unknown_url_is_a_problem(
    tmp_path: Path, monitor: Webhook, status: int, reply: bytes, expected: str
) -> None:
    monitor.status, monitor.reply = status, reply
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        await api.put("/v1/receivers/pulse", json={"address": monitor.address})
        async with a_sender(agent, agent.consensus.raft.term) as sender:
            sender.start_due([], [])
            await until(sender.list_problems)

        (problem,) = sender.list_problems()
        assert expected in problem and PATH not in problem
        assert expected in await (await api.post("/v1/receivers/pulse/test")).text()


async def test_heartbeat_gets_no_alerts_or_deploy_results(tmp_path: Path, monitor: Webhook) -> None:
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        refusal = await api.put("/v1/receivers/pulse", json={"address": monitor.address, "only_critical": True})
        assert "a heartbeat gets no notifications" in await refusal.text()
        assert (await api.put("/v1/receivers/pulse", json={"address": monitor.address})).ok
        await agent.consensus.submit(build_activity(time.time(), "shop", "deployed"))

        await look(agent)

        assert not find_unsent_results(agent.consensus.replica.state, time.time())
    assert not monitor.gets
