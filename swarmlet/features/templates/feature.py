"""The declaration of the templates feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.templates.component import TemplatesComponent
    from swarmlet.features.templates.routes import routes

    return AgentParts(routes=[routes], components=[TemplatesComponent])


TEMPLATES = Feature(_load, commands={"template": "swarmlet.features.templates.commands"})
