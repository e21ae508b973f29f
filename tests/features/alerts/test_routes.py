"""Incidents in a real store: two dispatchers send one notification, and a fixed receiver gets missed alerts."""

import asyncio
import time
from contextlib import closing
from pathlib import Path

from lab.webhook import PATH, Webhook
from swarmlet.api.agent_context import AgentContext
from swarmlet.features.alerts.core.incidents import AlertCondition, AlertKey
from swarmlet.features.alerts.dispatcher import AlertDispatcher
from swarmlet.features.alerts.incident_store import RaftIncidentStore
from swarmlet.model.alerts import AlertRule
from tests.api.api_builders import a_single_node_agent, an_api

LOOPS = AlertCondition(AlertKey(AlertRule.CRASH_LOOP, "shop.web"), "it loops", "swarmlet diagnose", stack="shop")


async def diagnosed(service: str) -> str:
    return f"{service} lacks memory"


async def broken(_service: str) -> str:
    raise KeyError


async def look(agent: AgentContext, verdict=diagnosed) -> None:
    """Process the alert as a newly elected leader would, and wait for the deliveries."""
    book = RaftIncidentStore(agent.consensus, term=None)
    async with asyncio.TaskGroup() as senders:
        dispatcher = AlertDispatcher(
            book,
            lambda: agent.consensus.replica.state,
            agent.vault,
            agent.outbound,
            "test",
            verdict,
            senders.create_task,
        )
        await dispatcher.process_conditions([LOOPS], time.time())


async def test_two_leaders_at_once_send_one_notification_to_each_receiver(tmp_path: Path) -> None:
    with closing(Webhook()) as webhook:
        async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
            for name in "ab":
                assert (await api.put(f"/v1/receivers/{name}", json={"address": webhook.address})).ok

            await asyncio.gather(look(agent), look(agent))
            await look(agent)

            (incident,) = (await (await api.get("/v1/alerts")).json())["items"]
            assert not any(PATH.encode() in stored.value for stored in agent.consensus.store.scan(""))
    assert incident["deliveries"] == {"a": "sent", "b": "sent"}
    assert [post.body["verdict"] for post in webhook.posts] == ["shop.web lacks memory"] * 2


async def test_updated_receiver_gets_missed_alerts_even_without_a_diagnosis(tmp_path: Path) -> None:
    with closing(Webhook()) as wrong, closing(Webhook()) as right:
        wrong.status = 404
        async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
            for webhook, status in ((wrong, 409), (right, 200), (right, 200)):
                await api.put("/v1/receivers/ops", json={"address": webhook.address})
                await look(agent, broken)
                assert (await api.post("/v1/receivers/ops/test")).status == status

    assert len(wrong.of("crash-loop")) == len(right.of("crash-loop")) == 1


async def test_a_receiver_is_told_of_resolutions_if_it_asks_and_is_no_heartbeat(tmp_path: Path) -> None:
    address = {"kind": "webhook", "url": "https://hooks.invalid/"}
    requests = {
        "default": {"address": address},
        "asking": {"address": address, "send_resolved": True},
        "pulse": {"address": address | {"kind": "heartbeat"}, "send_resolved": True},
    }
    async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
        for name, request in requests.items():
            assert (await api.put(f"/v1/receivers/{name}", json=request)).ok
        receivers = (await (await api.get("/v1/receivers")).json())["items"]

    assert [receiver["name"] for receiver in receivers if receiver["send_resolved"]] == ["asking"]
