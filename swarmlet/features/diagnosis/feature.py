"""The declaration of the diagnosis feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule

    return AgentParts(
        routes=[
            RouteModule("swarmlet.features.diagnosis.routes.crashes", ["crashes", "tasks/*/snapshot"]),
            RouteModule("swarmlet.features.diagnosis.routes.diagnose", ["diagnose"]),
        ]
    )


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
