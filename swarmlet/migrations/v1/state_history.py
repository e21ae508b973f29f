"""Convert version 1's stack revisions to deployments with the same numbers.

A deploy that waits for its snapshot takes it anew. A rollback that is still restoring data fails, and changes nothing.
"""

from swarmlet.migrations.v1.markers import convert_snapshot_name
from swarmlet.migrations.v1.state_keys import ConversionKeys
from swarmlet.migrations.v1.state_objects import STACK_REVISIONS, Plain, PlainObjects, blame, select_fields
from swarmlet.migrations.v1.state_sources import reencrypt_source
from swarmlet.model.deployments import DEPLOYMENTS, DeploymentStatus, Origin
from swarmlet.model.git import GIT_PRINCIPAL_PREFIX
from swarmlet.model.objects import SERVICES, STACKS

INTERRUPTED_RESTORE = "the data was not restored, so nothing has changed: an upgrade has interrupted it"
KEPT_FIELDS = (
    "stack", "number", "created_at", "author", "commit", "is_edit", "reason", "applied_at", "services", "changed",
    "inherited", "completed", "rollback_to", "data_at", "notes",
)  # fmt: skip
STATUSES = {
    "rolling": DeploymentStatus.ROLLING_OUT,
    "healthy": DeploymentStatus.HEALTHY,
    "failed": DeploymentStatus.FAILED,
    "aborted": DeploymentStatus.CANCELLED,
    "superseded": DeploymentStatus.SUPERSEDED,
}


def convert_history(objects: PlainObjects, keys: ConversionKeys) -> None:
    """Replace the stack revisions with deployments. Their specs must be converted already."""
    for stack in objects[STACKS].values():
        stack["deployment"] = stack.pop("revision_number", 0)
    for service in objects[SERVICES].values():
        if "hold" in service:
            service["hold"] = service["hold"].replace("before revision", "before deployment")

    for stack_name in {revision["stack"] for revision in objects[STACK_REVISIONS].values()}:
        revisions = objects.list_stack_revisions(stack_name)
        current_number = objects[STACKS].get(stack_name, {}).get("deployment")
        activated = [revision for revision in revisions if _was_activated(revision, current_number)]
        positions = {revision["number"]: position for position, revision in enumerate(activated, 1)}
        for revision in revisions:
            name = f"{stack_name}/{revision['number']}"
            position = positions.get(revision["number"], 0)
            successor = activated[position] if 0 < position < len(activated) else None
            with blame(STACK_REVISIONS + name):
                objects[DEPLOYMENTS][name] = _convert_revision(revision, position, successor, keys)
    objects[STACK_REVISIONS].clear()


def _was_activated(revision: Plain, current_number: int | None) -> bool:
    """Return whether the stack has had a revision's services. A restore gets them with the data that it replaces."""
    has_restored = revision.get("applied_at") or revision.get("snapshots") or revision["number"] == current_number
    return not revision.get("data_at") or bool(has_restored)


def _convert_revision(revision: Plain, position: int, successor: Plain | None, keys: ConversionKeys) -> Plain:
    deployment = select_fields(revision, *KEPT_FIELDS)
    deployment["origin"] = _identify_origin(revision.get("author", ""))
    deployment["source"] = reencrypt_source(revision, keys)
    deployment["position"] = position
    if position:
        is_restore = bool(revision.get("data_at"))
        restored_at = revision.get("applied_at", 0.0) if is_restore else 0.0
        deployment["activated_at"] = restored_at or revision["created_at"]
    snapshots = revision.get("snapshots", {})
    deployment["snapshots"] = {
        name: {**ref, "name": convert_snapshot_name(ref["name"])} for name, ref in snapshots.items()
    }

    status = _convert_status(revision)
    if revision.get("pending") == "restore":
        deployment["reason"] = INTERRUPTED_RESTORE
    is_undone_by_cluster = successor is not None and successor.get("rollback_to") and not successor.get("author")
    if successor is not None and status is DeploymentStatus.FAILED and is_undone_by_cluster:
        deployment["rolled_back_by"] = successor["number"]
        status = _follow_rollback(_convert_status(successor))

    changed_at = revision.get("ended_at") or revision.get("applied_at") or revision["created_at"]
    timeline = [{"status": status, "at": changed_at}]
    if revision.get("applied_at") and status is not DeploymentStatus.ROLLING_OUT:
        timeline.insert(0, {"status": DeploymentStatus.ROLLING_OUT, "at": revision["applied_at"]})
    return {**deployment, "status": status, "timeline": timeline, "ended_at": changed_at if status.is_outcome else 0.0}


def _identify_origin(author: str) -> Origin:
    if author.startswith(GIT_PRINCIPAL_PREFIX):
        return Origin.GIT
    return Origin.USER if author else Origin.CLUSTER


def _convert_status(revision: Plain) -> DeploymentStatus:
    status = STATUSES[revision.get("outcome", "rolling")]
    match revision.get("pending"):
        case "snapshot":
            return DeploymentStatus.ROLLING_BACK if status is DeploymentStatus.FAILED else DeploymentStatus.SNAPSHOTTING
        case "restore":
            return DeploymentStatus.FAILED
        case "stop":
            return DeploymentStatus.STOPPING
    return status


def _follow_rollback(rollback_status: DeploymentStatus) -> DeploymentStatus:
    """Return the status of a failed deployment, given that of the rollback by which the cluster has undone it."""
    if rollback_status is DeploymentStatus.HEALTHY:
        return DeploymentStatus.ROLLED_BACK
    return DeploymentStatus.FAILED if rollback_status.is_outcome else DeploymentStatus.ROLLING_BACK
