"""The declaration of the adoption feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule

    return AgentParts(routes=[RouteModule("swarmlet.features.adoption.routes", ["host"])])


ADOPTION = Feature(_load, commands={"adopt": "swarmlet.features.adoption.commands.adopt"})
