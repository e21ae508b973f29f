"""The declaration of the logs feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.logs.component import LogsComponent

    return AgentParts(
        routes=[RouteModule("swarmlet.features.logs.routes", ["stacks/*/logs"])], components=[LogsComponent]
    )


LOGS = Feature(_load, public=("component", "endpoints"))
