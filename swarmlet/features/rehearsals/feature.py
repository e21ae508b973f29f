"""The declaration of the rehearsals feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.rehearsals.component import RehearsalsComponent

    return AgentParts(components=[RehearsalsComponent])


REHEARSALS = Feature(
    _load,
    public=(
        "activity",
        "backlog",
        "core.comparison",
        "core.differences",
        "core.live_changes",
        "core.mirrored",
        "core.profiles",
        "core.responses",
        "core.shape",
        "core.verdicts",
        "mirroring",
        "outbound",
        "profiler",
        "release_files",
        "replay",
    ),
)
