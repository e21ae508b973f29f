"""The declaration of the access feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule

    return AgentParts(
        routes=[
            RouteModule("swarmlet.features.access.routes.audit", ["audit"]),
            RouteModule("swarmlet.features.access.routes.credentials", ["access", "whoami"]),
            RouteModule("swarmlet.features.access.routes.oidc", ["login", "oidc"]),
        ]
    )


ACCESS = Feature(
    _load,
    commands={"auth": "swarmlet.features.access.commands", "context": "swarmlet.features.access.commands.context"},
    public=("endpoints", "schema"),
)
