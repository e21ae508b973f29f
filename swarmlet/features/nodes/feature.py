"""The declaration of the nodes feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.nodes.routes import events, identity, nodes, openapi, settings, status, store, voters

    return AgentParts(
        routes=[
            events.routes,
            identity.routes,
            nodes.routes,
            openapi.routes,
            settings.routes,
            status.routes,
            store.routes,
            voters.routes,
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
