"""The profiler's refusals and failures, on a real agent."""

import pytest

from swarmlet.agent.agent import Agent
from swarmlet.features.rehearsals.core.profiles import VolumeProfile
from swarmlet.features.rehearsals.profiler import Profiler
from swarmlet.model.frozen import encode
from swarmlet.model.ids import NodeId, StackName, VolumeId
from swarmlet.model.volumes import VOLUMES, Volume
from tests.agent.test_rpc_authorization import agent

__all__ = ["agent"]
SHOP = StackName("shop")


@pytest.mark.parametrize(("is_local", "cause"), [(True, "not a volume of a clone"), (False, "is unavailable")])
async def test_production_and_unreachable_volumes_yield_errors(agent: Agent, is_local: bool, cause: str) -> None:
    node = agent.cluster.node_id if is_local else NodeId("f" * 16)
    volume = Volume(name="shop_data", id=VolumeId("v1"), stack=SHOP, node=node, created_at=0, is_provisioned=True)
    state = agent.cluster.state
    state.put(VOLUMES + volume.name, encode(volume), state.revision)
    profiler = agent.context.get_or_create(Profiler)

    (profile,) = await profiler.profile(SHOP)
    async with profiler.watch_locks(SHOP, [VolumeProfile(volume.name, servers=("shop.db",))]) as watch:
        pass

    assert cause in profile.errors[0]
    assert cause in watch.errors[0]
