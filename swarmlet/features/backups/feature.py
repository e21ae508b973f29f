"""The declaration of the backups feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.backups.component import BackupsComponent

    return AgentParts(
        routes=[
            RouteModule("swarmlet.features.backups.routes", ["backup-repositories", "stack-backups", "volume-backups"])
        ],
        components=[BackupsComponent],
    )


BACKUPS = Feature(
    _load,
    commands={"backup": "swarmlet.features.backups.commands.backup"},
    subcommands={"cluster": "swarmlet.features.backups.commands.cluster"},
    public=(
        "commands.repository_options",
        "commands.volume_restore",
        "core.methods",
        "core.requests",
        "endpoints",
        "schema",
        "stack_restore",
    ),
)
