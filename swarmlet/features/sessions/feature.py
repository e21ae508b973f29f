"""The declaration of the sessions feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule

    return AgentParts(
        routes=[
            RouteModule("swarmlet.features.sessions.routes", ["services/*/forward", "services/*/saved-files", "tasks"])
        ]
    )


SESSIONS = Feature(
    _load,
    commands={"exec": "swarmlet.features.sessions.commands.exec"},
    public=("client", "commands.relay", "commands.streams", "commands.terminal", "node_sessions"),
)
