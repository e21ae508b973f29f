"""The declaration of the policies feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule

    return AgentParts(routes=[RouteModule("swarmlet.features.policies.routes", ["policies", "policy-findings"])])


POLICIES = Feature(_load, commands={"policy": "swarmlet.features.policies.commands"})
