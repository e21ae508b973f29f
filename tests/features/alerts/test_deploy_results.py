"""Deploy results in a real store reach each receiver once, whichever leader sends them."""

import asyncio
import time
from contextlib import closing
from pathlib import Path

from lab.webhook import Webhook
from swarmlet._util.task_scope import TaskScope
from swarmlet.features.alerts.core.deliveries import RESULT_SENT_WITHIN_S, find_unsent_results
from swarmlet.features.alerts.deploy_results import DeployResultSender
from swarmlet.model.activity import ActivityKind, build_activity
from tests.api.api_builders import a_single_node_agent, an_api


async def test_a_dead_receiver_delays_no_other_and_gets_its_results_from_the_next_leader(tmp_path: Path) -> None:
    with closing(Webhook()) as alive, closing(Webhook()) as dead:
        async with a_single_node_agent(tmp_path) as agent, an_api(agent) as api:
            consensus, now = agent.consensus, time.time()

            async def lead_until_only_missing(*receivers: str) -> list[str]:
                senders = TaskScope("test")
                sender = DeployResultSender(consensus, agent.vault, agent.outbound, "prod", senders.spawn)
                async with asyncio.timeout(20):
                    while (*find_unsent_results(consensus.replica.state, now),) != receivers:
                        sender.start_due(now)
                        await asyncio.sleep(0.02)
                await senders.close()
                return sender.problems()

            await consensus.submit(build_activity(now - 3, "shop", "before the receivers"))
            await api.put("/v1/receivers/alive", json={"address": alive.address})
            await api.put("/v1/receivers/dead", json={"address": dead.address})
            await api.put("/v1/receivers/pager", json={"address": alive.address, "only_critical": True})
            await consensus.submit(build_activity(now - RESULT_SENT_WITHIN_S, "shop", "too old"))
            await consensus.submit(build_activity(now, "shop", "no result", kind=ActivityKind.CRASH))
            await consensus.submit(build_activity(now - 2, "shop", "first", is_failure=True))
            await consensus.submit(build_activity(now - 1, "shop", "second"))

            dead.status = 503
            (problem,) = await lead_until_only_missing("dead")
            dead.status = 200
            assert await lead_until_only_missing() == []

    assert "dead (the server responded with status 503)" in problem
    assert [post.body["text"] for post in alive.posts] == [
        "[prod] failed: deploy shop\nfirst\nNext: swarmlet events shop",
        "[prod] succeeded: deploy shop\nsecond",
    ]
    assert [post.body["summary"] for post in dead.posts] == ["first", "first", "second"]
