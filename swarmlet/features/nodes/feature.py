"""The declaration of the nodes feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule

    return AgentParts(
        routes=[
            RouteModule("swarmlet.features.nodes.routes.events", ["events"]),
            RouteModule("swarmlet.features.nodes.routes.identity", ["ca", "join-tokens"]),
            RouteModule("swarmlet.features.nodes.routes.nodes", ["nodes", "rebalance", "traffic"]),
            RouteModule("swarmlet.features.nodes.routes.openapi", ["openapi.json"]),
            RouteModule("swarmlet.features.nodes.routes.settings", ["settings"]),
            RouteModule("swarmlet.features.nodes.routes.status", ["healthz", "status"]),
            RouteModule("swarmlet.features.nodes.routes.store", ["backup", "objects"]),
            RouteModule("swarmlet.features.nodes.routes.voters", ["voters"]),
        ]
    )


NODES = Feature(
    _load,
    commands={
        "status": "swarmlet.features.nodes.commands.status",
        "cluster": "swarmlet.features.nodes.commands.cluster",
    },
    subcommands={"machine": "swarmlet.features.nodes.commands.node"},
    public=("commands.draining", "endpoints", "schema", "views"),
)
