"""The declaration of the volumes feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.api.route_modules import RouteModule
    from swarmlet.features.volumes.component import VolumesComponent

    return AgentParts(
        routes=[
            RouteModule(
                "swarmlet.features.volumes.routes.transfers",
                ["volume-imports", "volume-operations/*/upload", "volumes/*/export", "volumes/*/snapshots/*/download"],
            ),
            RouteModule(
                "swarmlet.features.volumes.routes.volumes", ["stacks/*/volume-lock", "volume-operations", "volumes"]
            ),
        ],
        components=[VolumesComponent],
    )


VOLUMES = Feature(
    _load,
    commands={"volume": "swarmlet.features.volumes.commands"},
    public=(
        # The API, and the parts of commands that others share.
        "commands.operations",
        "commands.transfers",
        "endpoints",
        "schema",
        "views",
        # Pure queries and transactions.
        "core.confinement",
        "core.disks",
        "core.forecast",
        "core.health",
        "core.operations",
        "core.progress",
        "core.removals",
        "core.requests",
        "losses",
        # Questions to the nodes that hold volumes.
        "calls",
        "measurements",
        "snapshots.estimates",
        # Files on this node.
        "bundle_cache",
        "copying",
        "errors",
        "interfaces",
        # The privileged helper is a program of its own, which knows no marker. Installed units name its module.
        "storage.helper",
        # For `main.task_runner` alone.
        "component",
        "controller",
    ),
)
