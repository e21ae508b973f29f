"""The declaration of the feature for backup records, which has no part in the agent."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts

    return AgentParts()


BACKUP_RECORDS = Feature(_load, public=("problems", "records", "redundancy", "schedules"))
