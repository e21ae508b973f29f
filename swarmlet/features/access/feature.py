"""The declaration of the access feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.access.routes import audit, credentials, oidc

    return AgentParts(routes=[audit.routes, credentials.routes, oidc.routes])


ACCESS = Feature(
    _load,
    commands={"auth": "swarmlet.features.access.commands", "context": "swarmlet.features.access.commands.context"},
    public=("endpoints", "schema"),
)
