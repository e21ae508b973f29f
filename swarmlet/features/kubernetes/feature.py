"""The declaration of the kubernetes feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.kubernetes.routes import routes

    return AgentParts(routes=[routes])


KUBERNETES = Feature(_load, commands={"kubernetes": "swarmlet.features.kubernetes.commands.stack"})
