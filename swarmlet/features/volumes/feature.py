"""The declaration of the volumes feature."""

from typing import TYPE_CHECKING

from swarmlet.features import Feature

if TYPE_CHECKING:
    from swarmlet.agent.component import AgentParts


def _load() -> "AgentParts":
    from swarmlet.agent.component import AgentParts
    from swarmlet.features.volumes.component import VolumesComponent
    from swarmlet.features.volumes.routes import transfers, volumes

    return AgentParts(routes=[transfers.routes, volumes.routes], components=[VolumesComponent])


VOLUMES = Feature(
    _load,
    commands={"volume": "swarmlet.features.volumes.commands"},
    public=(
        "bundle_cache",
        "calls",
        "commands.operations",
        "commands.transfers",
        "component",
        "confinement.containers",
        "controller",
        "copying",
        "core.confinement",
        "core.forecast",
        "core.health",
        "core.operations",
        "core.progress",
        "core.removals",
        "core.requests",
        "endpoints",
        "errors",
        "losses",
        "measurements",
        "mounts.staging",
        "schema",
        "snapshots.estimates",
        "storage.helper",
        "storage.store",
        "views",
    ),
)
