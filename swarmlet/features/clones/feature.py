"""The declaration of the clones feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.clones.component import ClonesComponent

    return AgentParts(
        routes=[RouteModule("swarmlet.features.clones.routes", ["clones", "stacks/*/clones", "stacks/*/lifetime"])],
        components=[ClonesComponent],
    )


CLONES = Feature(
    _load,
    commands={"preview": "swarmlet.features.clones.commands.clone"},
    public=("commands.clone", "creation", "endpoints", "lifecycle", "limits", "requests", "stack_copies"),
)
