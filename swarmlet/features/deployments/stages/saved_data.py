"""Keep a `SavedData` record for as long as the snapshots of a deployment exist, however short its history is.

A record that is missing or was deleted too early costs only the knowledge of the code: `undo.timeline` still finds the
snapshots in the nodes' reports.
"""

from collections.abc import Iterator

from swarmlet.features.deployments.undo.timeline import History
from swarmlet.model.deployments import LAST_RELEASE_ID, SAVED_DATA, SAVED_DATA_LEVEL, Deployment, SavedData
from swarmlet.model.ids import NodeId, StackName, VolumeId
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.volumes import Volume
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.volumes.data_nodes import is_available


def maintain_saved_data(inputs: ReconcileInput, stack: StackName) -> Iterator[Transaction]:
    """Yield the writes that give a stack's new snapshots a record, and that delete the records of no more use."""
    state = inputs.state
    if state.active_feature_level < SAVED_DATA_LEVEL:
        return
    records = state.tables[SAVED_DATA].by["stack"].get(stack, {})
    activated = state.list_activated_deployments(stack)
    started = [deployment for deployment in activated if deployment.started_at]
    # The data of a clone is a copy, which goes with its history.
    successors = [deployment for deployment in started if deployment.snapshots and not state.is_copy(stack)]
    unrecorded = [successor for successor in successors if successor.saved_data_id not in records]
    for successor in unrecorded:
        yield _build_record(inputs, successor)
    # Earlier releases have left the updates out, and the lifetime of the snapshots depends on them.
    for successor in successors:
        record = records.get(successor.saved_data_id)
        if record and record.value.successor and successor.updates and not record.value.successor.updates:
            yield record.build_update(successor=_summarize(successor))

    ids_in_history = {successor.saved_data_id for successor in successors}
    for id_, stored in records.items():
        if id_ == LAST_RELEASE_ID:
            # The record of the new stack's first snapshot has taken its place.
            is_needed = bool(state.volumes_of_stack(stack)) and (not started or bool(unrecorded))
        else:
            is_needed = id_ in ids_in_history or not _is_gone(inputs, stored.value)
        if not is_needed:
            yield stored.build_delete()


def _build_record(inputs: ReconcileInput, successor: Deployment) -> Transaction:
    state = inputs.state
    stored_stack = state.stacks[successor.stack]
    volumes = [state.volumes[name].value for name in successor.snapshots if name in state.volumes]
    record = SavedData(
        stack=successor.stack,
        id=successor.saved_data_id,
        stack_created=stored_stack.created,
        successor=_summarize(successor),
        release=History(state, successor.stack, inputs.now).find_before(successor),
        nodes=tuple(sorted({volume.node for volume in volumes})),
    )
    # The specs may be garbage once the stack is removed, and the secrets that they name with them.
    write = build_write(record, None, f"record the data from before deployment {successor.number} of {record.stack}")
    return write.with_preconditions(stored_stack.unchanged_precondition)


def _summarize(successor: Deployment) -> Deployment:
    """Return the part of a deployment that a restore and the lifetime of its snapshots need."""
    return Deployment(
        stack=successor.stack,
        number=successor.number,
        created_at=successor.created_at,
        updates=tuple(update.model_copy(update={"fixes": ()}) for update in successor.updates),
        activated_at=successor.activated_at,
        applied_at=successor.applied_at,
        snapshots=successor.snapshots,
        data_at=successor.data_at,
        restore=successor.restore,
    )


def _is_gone(inputs: ReconcileInput, record: SavedData) -> bool:
    """Return whether one of a record's snapshots is known to be gone, so that they are no longer a whole."""
    state = inputs.state
    members = [node for node in record.nodes if node in state.nodes]
    for name, ref in record.successor.snapshots.items() if record.successor else ():
        if name not in state.volumes or state.volumes[name].value.id != ref.volume:
            return True
        if not _is_reported(inputs, [*members, *state.nodes], ref.volume, ref.name):
            holders = {*members, state.volumes[name].value.node} & state.nodes.keys()
            if all(_has_reported(inputs, node, state.volumes[name].value) for node in holders):
                return True
    return False


def _is_reported(inputs: ReconcileInput, nodes: list[NodeId], volume: VolumeId, snapshot: str) -> bool:
    for node in nodes:
        report = inputs.observed.copy_report(node, volume)
        if report is not None and any(info.name == snapshot for info in report.snapshots):
            return True
    return False


def _has_reported(inputs: ReconcileInput, node: NodeId, volume: Volume) -> bool:
    """Return whether a node's silence about a snapshot of a volume means that it does not have it."""
    if not is_available(inputs, node):
        return False
    facts = inputs.observed.nodes[node].facts
    has_settled = facts is not None and not facts.is_new
    # A node from which the volume has moved reports nothing once its last snapshot is gone.
    return inputs.observed.copy_report(node, volume.id) is not None or (has_settled and node != volume.node)
