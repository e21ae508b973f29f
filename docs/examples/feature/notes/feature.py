"""The declaration of the notes feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.features.notes.component import NotesComponent

    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule

    routes = RouteModule("swarmlet.features.notes.routes", ["notes", "stacks/*/note"])
    return AgentParts(routes=[routes], components=[NotesComponent])


NOTES = Feature(_load, commands={"note": "swarmlet.features.notes.commands"})
