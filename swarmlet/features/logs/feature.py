"""The declaration of the logs feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.logs.component import LogsComponent
    from swarmlet.features.logs.routes import routes

    return AgentParts(routes=[routes], components=[LogsComponent])


LOGS = Feature(_load, public=("component", "endpoints"))
