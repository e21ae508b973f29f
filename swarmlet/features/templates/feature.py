"""The declaration of the templates feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule

    return AgentParts(
        routes=[RouteModule("swarmlet.features.templates.routes", ["stacks/*/template", "templates"])],
    )


TEMPLATES = Feature(_load, commands={"template": "swarmlet.features.templates.commands"})
