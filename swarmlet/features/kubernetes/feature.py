"""The declaration of the kubernetes feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule

    return AgentParts(routes=[RouteModule("swarmlet.features.kubernetes.routes", ["stacks/*/export"])])


KUBERNETES = Feature(_load, commands={"kubernetes": "swarmlet.features.kubernetes.commands.stack"})
