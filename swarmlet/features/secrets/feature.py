"""The declaration of the secrets feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.secrets.component import SecretsComponent
    from swarmlet.features.secrets.routes import routes

    return AgentParts(routes=[routes], components=[SecretsComponent])


SECRETS = Feature(
    _load,
    commands={"secret": "swarmlet.features.secrets.commands.secret"},
    public=("calls", "changes", "client", "component", "delivery", "endpoints", "schema"),
)
