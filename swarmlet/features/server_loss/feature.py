"""The declaration of the feature that predicts the loss of a server."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule

    return AgentParts(routes=[RouteModule("swarmlet.features.server_loss.routes", ["server-losses"])])


SERVER_LOSS = Feature(_load, public=("client", "impact", "schema", "views"))
