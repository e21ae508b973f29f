"""The declaration of the revisions feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.revisions.component import RevisionsComponent
    from swarmlet.features.revisions.routes import routes

    return AgentParts(routes=[routes], components=[RevisionsComponent])


REVISIONS = Feature(
    _load,
    subcommands={"stack": "swarmlet.features.revisions.commands"},
    public=("commands", "core.saved_data", "endpoints"),
)
