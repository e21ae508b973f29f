"""Requests to a node whose own clock is wrong, in a cluster that runs in this process."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp.test_utils import TestClient
from msgspec.structs import replace

from swarmlet.model.access import CREDENTIALS
from swarmlet.model.service.job import RunState
from swarmlet.workloads.controllers.stacks.commands import build_deploy
from tests.api.api_builders import a_single_node_agent, an_api
from tests.cluster.in_process_nodes import Node, Nodes, running_nodes, until
from tests.workloads.controllers.job_builders import WORK, a_job

SKEW_S = 900.0
read_true_time = time.time


@asynccontextmanager
async def an_api_with_a_wrong_clock(
    nodes: Nodes, node: Node, ahead_s: float, directory: Path
) -> AsyncIterator[TestClient]:  # type: ignore[type-arg]
    """Serve the API on a node. `time.time` becomes that node's wrong clock, and the other nodes keep the true time."""
    async with a_single_node_agent(directory / "api") as template:
        agent = replace(template, consensus=node.consensus, membership=node.membership, clocks=node.clocks)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(time, "time", lambda: read_true_time() + ahead_s)
            for other in nodes:
                other.clock_ahead_s = 0.0 if other is node else -ahead_s
            async with an_api(agent) as api:
                yield api
            for other in nodes:
                other.clock_ahead_s = 0.0


async def test_job_started_through_a_follower_with_a_slow_clock_has_its_whole_deadline(tmp_path: Path) -> None:
    async with running_nodes(tmp_path) as nodes:
        leader, follower = await nodes.led(), nodes.follower()
        state = leader.consensus.replica.state
        await leader.consensus.submit(build_deploy(state, a_job(deadline_s=600, schedule="0 0 29 2 *"), time.time()))
        await until(lambda: WORK in follower.consensus.replica.state.services)

        async with an_api_with_a_wrong_clock(nodes, follower, -SKEW_S, tmp_path) as api:
            response = await api.post(f"/v1/jobs/{WORK}/runs", json={})
            assert response.status == 200, await response.text()
            run_id = (await response.json())["run"]
            await until(lambda: run_id in state.job_runs)
            rounds = leader.leadership.counters.rounds
            await until(lambda: leader.leadership.counters.rounds >= rounds + 2)

        run = state.job_runs[run_id].value
        assert run.state is RunState.RUNNING, run.reason
        assert run.started_at == pytest.approx(read_true_time(), abs=60)


@pytest.mark.parametrize("ahead_s", [-SKEW_S, SKEW_S])
async def test_token_lifetime_counts_from_the_clusters_time(tmp_path: Path, ahead_s: float) -> None:
    async with running_nodes(tmp_path) as nodes:
        follower = nodes.follower()
        async with an_api_with_a_wrong_clock(nodes, follower, ahead_s, tmp_path) as api:
            response = await api.post("/v1/access/tokens", json={"name": "ci", "role": "viewer", "ttl_s": 3600})

            assert response.status == 200, await response.text()
            assert (await response.json())["expires_at"] == pytest.approx(read_true_time() + 3600, abs=60)


@pytest.mark.parametrize(("ahead_s", "left_s"), [(-SKEW_S, -SKEW_S / 2), (SKEW_S, SKEW_S / 2)])
async def test_token_is_refused_once_either_clock_has_passed_its_expiry(
    tmp_path: Path, ahead_s: float, left_s: float
) -> None:
    async with running_nodes(tmp_path) as nodes:
        follower = nodes.follower()
        async with an_api_with_a_wrong_clock(nodes, follower, ahead_s, tmp_path) as api:
            response = await api.post("/v1/access/tokens", json={"name": "ci", "role": "viewer", "ttl_s": 3600})
            headers = {"Authorization": f"Bearer {(await response.json())['credential']}"}
            assert (await api.get("/v1/stacks", headers=headers)).status == 200
            stored = follower.consensus.replica.state.tables[CREDENTIALS].objects["ci"]
            await follower.consensus.submit(stored.build_update(expires_at=read_true_time() + left_s))
            await follower.consensus.read_barrier()

            response = await api.get("/v1/stacks", headers=headers)

            assert response.status == 401
            assert "has expired" in await response.text()


async def test_node_without_a_vote_follows_the_clusters_time_without_any_request(tmp_path: Path) -> None:
    async with running_nodes(tmp_path, count=2) as nodes, asyncio.TaskGroup() as group:
        learner = nodes.follower()
        learner.clock_ahead_s = SKEW_S

        running = group.create_task(learner.clocks.run())

        await until(lambda: abs(learner.clocks.now() - time.time()) < 60)
        running.cancel()
