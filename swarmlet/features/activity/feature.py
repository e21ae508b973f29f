"""The declaration of the activity feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.activity.component import ActivityComponent

    return AgentParts(
        routes=[RouteModule("swarmlet.features.activity.routes", ["activity"])], components=[ActivityComponent]
    )


ACTIVITY = Feature(_load, commands={"events": "swarmlet.features.activity.commands"}, public=("unstored",))
