"""Describe a restore point as the data of a new clone."""

from collections.abc import Mapping

from swarmlet.features.backups.core.requests import build_backup_sources
from swarmlet.features.clones.requests import EarlierData
from swarmlet.features.clones.stack_copies import SnapshotSource, SourceCluster
from swarmlet.features.deployments.undo import losses
from swarmlet.features.deployments.undo.restores import ImportedStack, apply_restore, list_completed
from swarmlet.features.deployments.undo.timeline import RestorePoint
from swarmlet.model.deployments import Deployment
from swarmlet.model.spec import ServiceSpec
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks import lifecycle


def describe_earlier_data(
    inputs: ReconcileInput,
    point: RestorePoint,
    specs: Mapping[str, ServiceSpec],
    first: Deployment,
    imported: ImportedStack | None = None,
    source: SourceCluster | None = None,
) -> EarlierData:
    """Return a restore point as the data of a new clone, whose first deployment is `first`.

    `imported` and `source` are needed for a point from a repository.
    """
    parent = lifecycle.create_deployment(inputs.state, point.stack, "", inputs.now)
    after = apply_restore(inputs, point, parent.model_copy(update={"services": dict(specs)}), imported)
    empty_names = losses.find_uncovered_data(inputs, after, point).names
    backups = {key: part.backup for key, part in point.volumes.items() if part.backup}
    return EarlierData(
        taken_at=point.taken_at,
        specs=specs,
        completed=list_completed(after, point, empty_names),
        snapshots={key: SnapshotSource(part.node, part.source) for key, part in point.volumes.items() if part.node},
        backups=build_backup_sources(inputs, source.state if source else inputs.state, backups),
        state=after,
        source=source,
        deployment=first,
    )
