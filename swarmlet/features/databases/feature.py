"""The declaration of the databases feature, which has no part in the agent."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts

    return AgentParts()


DATABASES = Feature(
    _load, public=("directories", "interface", "locks", "logins", "scripts", "sql", "table", "temporary")
)
