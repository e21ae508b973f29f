"""The declaration of the clones feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.clones.component import ClonesComponent
    from swarmlet.features.clones.routes import routes

    return AgentParts(routes=[routes], components=[ClonesComponent])


CLONES = Feature(
    _load,
    commands={"preview": "swarmlet.features.clones.commands.clone"},
    public=("commands.clone", "creation", "endpoints", "lifecycle", "limits", "requests", "stack_copies"),
)
