"""The declaration of the pools feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.pools.component import PoolsComponent

    return AgentParts(
        routes=[RouteModule("swarmlet.features.pools.routes", ["node-pools"])], components=[PoolsComponent]
    )


POOLS = Feature(_load, subcommands={"machine": "swarmlet.features.pools.commands"})
