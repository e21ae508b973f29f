"""The declaration of the activity feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.activity.component import ActivityComponent
    from swarmlet.features.activity.routes import routes

    return AgentParts(routes=[routes], components=[ActivityComponent])


ACTIVITY = Feature(_load, commands={"events": "swarmlet.features.activity.commands"}, public=("unstored",))
