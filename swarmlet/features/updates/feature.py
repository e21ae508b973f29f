"""The declaration of the updates feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.updates.component import UpdatesComponent

    return AgentParts(
        routes=[RouteModule("swarmlet.features.updates.routes", ["stacks/*/updates", "updates"])],
        components=[UpdatesComponent],
    )


UPDATES = Feature(_load, commands={"update": "swarmlet.features.updates.commands"})
