"""The declaration of the metrics feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.metrics.component import HistoryComponent

    return AgentParts(
        routes=[RouteModule("swarmlet.features.metrics.routes", ["metrics"])], components=[HistoryComponent]
    )


METRICS = Feature(_load, subcommands={"cluster": "swarmlet.features.metrics.commands"})
