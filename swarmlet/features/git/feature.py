"""The declaration of the Git feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.git.component import GitComponent

    return AgentParts(
        routes=[RouteModule("swarmlet.features.git.routes", ["follows", "stacks/*/git"])], components=[GitComponent]
    )


GIT = Feature(
    _load,
    commands={"git": "swarmlet.features.git.commands.follow"},
    public=("commands.runner", "core.remotes", "repository"),
)
