"""An encrypted value has only fields that the oldest node knows, although the store cannot look into it."""

import json
import zlib
from pathlib import Path

import msgpack
import pytest

from recordings.versions import Version, load_versions
from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.features.deployments.plan.inputs import Inputs
from swarmlet.features.deployments.plan.planning import Planner
from swarmlet.model.deployments import DEPLOYMENT_INPUTS, Rehearsal
from swarmlet.model.releases.features import FeatureLevel
from swarmlet.model.repositories import RepositoryPlace
from swarmlet.model.transaction import build_write
from swarmlet.workloads.encryption.sources import load_deployed_inputs
from tests.api.api_builders import a_single_node_agent
from tests.features.deployments.test_races import ADMIN, NEW_WEB, SHOP, WEB, Cluster

PLACE = RepositoryPlace(path="app", machine="m", inode="i")
KNOWN_PLACES = {1: None, 2: RepositoryPlace(path="app")}


def list_fields(version: Version, kind: str) -> set[str]:
    return {name.partition(".")[2] for name in version.rows if name.startswith(f"{kind}.")}


@pytest.mark.parametrize("version", load_versions()[1:], ids=lambda version: version.commit)
async def test_a_source_and_a_waiting_request_are_written_for_the_oldest_node(version: Version, tmp_path: Path) -> None:
    async with a_single_node_agent(tmp_path) as agent:
        cluster = Cluster(agent)
        assert await cluster.commit(build_write(FeatureLevel(level=version.level), cluster.state.feature_level))
        for compose, rehearsal in ((WEB, None), (NEW_WEB, Rehearsal(applies=True))):
            request = DeployRequest(compose=compose, snapshot=False, repository=PLACE, indirect_variables={"A": True})
            planner = await Planner.load(agent, SHOP, Inputs(request, {}, ADMIN))
            deployment = cluster.create_next().model_copy(update={"rehearsal": rehearsal})
            assert await cluster.commit((await planner.build_step(deployment, None)).transaction)

        state = cluster.state
        project = load_deployed_inputs(state, agent.vault, SHOP)
        (stored,) = state.tables[DEPLOYMENT_INPUTS].objects.values()
        packed = agent.vault.decrypt(state, stored.value.content)

    waiting = json.loads(msgpack.unpackb(zlib.decompress(packed))["request_json"])
    assert waiting.keys() <= list_fields(version, "api/DeployRequest")
    assert waiting.get("repository", {}).keys() <= list_fields(version, "RepositoryPlace")
    assert project.repository == KNOWN_PLACES.get(version.level, PLACE)
    assert bool(project.indirect_variables) == (version.level > 1)
