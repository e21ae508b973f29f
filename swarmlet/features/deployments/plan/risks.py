"""Find the risks of a deploy: the ways in which it could lose data. Each holds it until someone approves.

An everyday deploy must have none. docs/internals/design/deployments.md explains which warnings are risks.
"""

from collections.abc import Iterable, Iterator, Sequence

from swarmlet.api.schema.stacks import SentPathView
from swarmlet.model.deployments import Risk, RiskKind
from swarmlet.model.ids import StackName
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.image_versions import is_older
from swarmlet.model.quantities import format_name_list, format_size
from swarmlet.model.snapshot_estimates import SnapshotEstimate
from swarmlet.model.state import ClusterState
from swarmlet.model.updates import STACK_UPDATES
from swarmlet.model.volumes import Volume
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import is_data_lost, node_name

TEXT_CHARACTERS_MAX = 2_000
SNAPSHOT_S_MAX = 120.0
"""The longest that a deploy waits for its snapshot unasked."""


def merge_risks(risks: Iterable[Risk]) -> list[Risk]:
    """Return one risk for each id, with the texts of all that share it."""
    risks_by_id: dict[str, list[Risk]] = {}
    for risk in risks:
        risks_by_id.setdefault(risk.id, []).append(risk)
    merged = []
    for same_id in risks_by_id.values():
        texts = dict.fromkeys(risk.text for risk in same_id)
        merged.append(same_id[0].model_copy(update={"text": ". ".join(texts)[:TEXT_CHARACTERS_MAX]}))
    return merged


def find_file_deletions(sent_paths: Iterable[SentPathView]) -> Iterator[Risk]:
    """Yield a risk for each volume that loses files which Git does not have, since they may be the only copies."""
    for path in sent_paths:
        sentences = []
        if path.untracked_count:
            names = format_name_list(path.untracked, total_count=path.untracked_count)
            sentences.append(
                f"{path.path} no longer has {names}, which Git does not track, so they are DELETED from the volume "
                f"{path.volume}"
            )
        if path.overwritten_count:
            names = format_name_list(path.overwritten, total_count=path.overwritten_count)
            sentences.append(
                f"{path.path} OVERWRITES {names} in the volume {path.volume}, and Git does not have their content"
            )
        if sentences:
            sentences.append(
                f"If {path.path} is an old copy of the services' data, move it away. If no service writes to it, mount "
                "it with ':ro'"
            )
            yield Risk(kind=RiskKind.DELETES_FILES, subject=path.volume, text=". ".join(sentences))


def find_downgrades(before: ClusterState, after: ClusterState, stack: StackName) -> Iterator[Risk]:
    """Yield a risk for each service that goes back behind an update, of which the user's files may know nothing."""
    record = before.tables[STACK_UPDATES].objects.get(stack)
    attempts = record.value.attempts if record else ()
    updated_tags = {attempt.new.partition("@")[0] for attempt in attempts}
    replaced_images = {attempt.old for attempt in attempts}
    for service in list_services(before, stack):
        stored = after.services.get(service.id)
        old_name = service.spec.template.image
        new_name = stored.value.spec.template.image if stored else old_name
        old = ImageReference.parse(old_name)
        new = ImageReference.parse(new_name)
        if old is None or new is None or new == old or old_name.partition("@")[0] not in updated_tags:
            continue
        if new.repository != old.repository:
            continue
        if is_older(new.effective_tag, old.tag) or (new.tag == old.tag and new_name in replaced_images):
            current = old_name if new.tag == old.tag else old.tag
            text = (
                f"{service.spec.name} goes back to an older image, which may not work on the data that its update has "
                f"left. To stay, write {current} in your files, as in 'swarmlet history --source {stack}'"
            )
            yield Risk(kind=RiskKind.DOWNGRADES, subject=service.spec.name, text=text)


def judge_snapshot(
    inputs: ReconcileInput,
    stack: StackName,
    volumes: Sequence[Volume],
    estimates: Iterable[SnapshotEstimate],
    *,
    is_time_limited: bool,
) -> Risk | None:
    """Return the risk `cannot-be-undone` if the snapshot before a deployment cannot be taken, or None.

    A node that is up but could not measure its volumes is no risk. The snapshot is then tried, and the deployment
    starts nothing if that fails.

    Args:
        volumes: The volumes of the snapshot.
        is_time_limited: False if the user has asked for the snapshot, however long it takes.
    """
    unavailable_names = [volume.name for volume in volumes if is_data_lost(inputs, volume)]
    if unavailable_names:
        cause = f"The data of {format_name_list(unavailable_names)} is not available."
        # The promise is about this risk alone, since others may still hold the deployment then.
        risk = _build_snapshot_risk(stack, cause, "this risk ends by itself when the data is back")
        return risk.model_copy(update={"awaited_volumes": tuple(unavailable_names)})

    smaller = "leave caches and bulk media out with 'x-swarmlet: {snapshot: false}' under their volumes"
    for estimate in estimates:
        if estimate.error:
            continue
        names = format_name_list(estimate.volumes)
        node = node_name(inputs.state, estimate.node)
        amount = format_size(estimate.copy_bytes)
        if not estimate.has_room:
            cause = f"A snapshot of {names} needs {amount}, but {node} has {format_size(estimate.room_bytes)} to spare."
            return _build_snapshot_risk(stack, cause, f"free some space, or {smaller}")
        if is_time_limited and estimate.duration_s > SNAPSHOT_S_MAX:
            minutes = round(estimate.duration_s / 60)
            cause = f"A snapshot of {names} would copy {amount}, which takes about {minutes} minutes."
            patience = "wait for it with 'swarmlet deploy --snapshot' (later ones copy only changed files)"
            instant = "make it instant with 'x-swarmlet: {btrfs: true}'"
            return _build_snapshot_risk(stack, cause, f"{patience}, {instant}, or {smaller}")
    return None


def _build_snapshot_risk(stack: StackName, cause: str, remedy: str) -> Risk:
    text = f"If approved, it is deployed WITHOUT A SNAPSHOT, and its changes to the data are final. Otherwise {remedy}"
    return Risk(kind=RiskKind.CANNOT_BE_UNDONE, subject=stack, text=text, measurement=cause)
