"""The declaration of the updates feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.updates.component import UpdatesComponent
    from swarmlet.features.updates.routes import routes

    return AgentParts(routes=[routes], components=[UpdatesComponent])


UPDATES = Feature(_load, commands={"update": "swarmlet.features.updates.commands"})
