"""The declaration of the alerts feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.alerts.component import AlertsComponent

    return AgentParts(
        routes=[RouteModule("swarmlet.features.alerts.routes", ["alerts", "receivers", "silences"])],
        components=[AlertsComponent],
    )


ALERTS = Feature(_load, commands={"alert": "swarmlet.features.alerts.commands"})
