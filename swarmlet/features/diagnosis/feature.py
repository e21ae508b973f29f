"""The declaration of the diagnosis feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.diagnosis.routes import crashes, diagnose

    return AgentParts(routes=[crashes.routes, diagnose.routes])


DIAGNOSIS = Feature(
    _load,
    commands={"diagnose": "swarmlet.features.diagnosis.commands.diagnose"},
    public=(
        "commands.crash_records",
        "commands.failed_rollouts",
        "crashes.service",
        "decisive_line",
        "endpoints",
        "schema",
        "stack_verdict",
        "summary",
    ),
)
