"""The declaration of the secrets feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.secrets.component import SecretsComponent

    return AgentParts(
        routes=[
            RouteModule("swarmlet.features.secrets.routes", ["configs", "encryption-keys", "recipients", "secrets"])
        ],
        components=[SecretsComponent],
    )


SECRETS = Feature(
    _load,
    commands={"secret": "swarmlet.features.secrets.commands.secret"},
    public=("calls", "changes", "client", "component", "delivery", "endpoints", "schema"),
)
