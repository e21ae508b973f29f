"""Derives the activity feed from the cluster's state, and decides which entries it keeps.

- An entry's id and time follow from its event, so every leader derives the same entry, and needs no cursor.
- The limits apply to stored and derived entries together, so an entry that was dropped is not written again.
- An event that can repeat quickly has the hour in its id, and so gets one entry per hour.
- A full feed drops entries fairly: the oldest entries of the most frequent kind in the stack with the most entries.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from swarmlet.features.activity.unstored import create_witnessed_change, describe_node_status
from swarmlet.model.activity import ACTIVITY, RESTORE_ENTRY, Activity, ActivityKind, create_activity
from swarmlet.model.alerts import INCIDENTS, AlertRule
from swarmlet.model.backups import VOLUME_BACKUPS
from swarmlet.model.deployments import DEPLOYMENTS, Deployment, DeploymentStatus
from swarmlet.model.evidence import TerminationCause
from swarmlet.model.ids import NodeId, stack_of
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import ObservedState
from swarmlet.model.quantities import format_duration, format_name_list, format_size, format_time
from swarmlet.model.rehearsals import RehearsalOutcome
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write, merge_all
from swarmlet.model.updates import describe_updates
from swarmlet.model.volumes import OperationKind, OperationStep
from swarmlet.workloads.controllers.jobs.troubles import describe_missed_run
from swarmlet.workloads.controllers.nodes.records import RECENT_FAILURES_MAX
from swarmlet.workloads.controllers.stacks.deployments import is_stranded_update

HOUR_S = 3600.0
RETENTION_S = 30 * 86_400.0
# The limits on entries: in the whole feed, and of one kind within one stack.
ENTRIES_MAX = 3000
ENTRIES_PER_KIND_MAX = 200
CHANGES_PER_TRANSACTION_MAX = 100
OUTCOMES = {
    DeploymentStatus.HEALTHY: "is healthy",
    DeploymentStatus.FAILED: "has failed",
    DeploymentStatus.ROLLED_BACK: "was rolled back",
    DeploymentStatus.CANCELLED: "was cancelled",
    DeploymentStatus.SUPERSEDED: "was superseded",
}
CRASH_CAUSES: dict[str, str] = {
    TerminationCause.EXIT: "crashed",
    TerminationCause.OUT_OF_MEMORY: "ran out of memory",
    TerminationCause.HEALTH_CHECK: "failed its health check",
    TerminationCause.SIGNAL: "was killed by a signal",
    TerminationCause.NOT_STARTED: "could not start",
}


class _NodeChange(NamedTuple):
    is_up: bool
    is_witnessed: bool


def plan_feed(state: ClusterState, observed: ObservedState, now: float) -> list[Transaction]:
    """Return the next transaction that brings the feed up to date, if it needs one."""
    stored = state.tables[ACTIVITY].objects
    entries: dict[str, Activity] = {id_: entry.value for id_, entry in stored.items()}
    sources = (
        _derive_deploys,
        _derive_rollouts,
        _derive_autoscaling,
        _derive_missed_runs,
        _derive_nodes,
        _derive_volumes,
        _derive_backups,
        _derive_alerts,
    )
    # A stored entry wins over a derived one with the same id, so entries never change.
    for entry in chain(*(derive(state) for derive in sources), _derive_crashes(state, observed, now)):
        entries.setdefault(entry.id, entry)
    for id_ in _find_repeated_changes(state, entries.values()):
        del entries[id_]

    lasting_entries = [entry for entry in entries.values() if not state.is_temporary_clone(entry.stack)]
    retained = _select_retained(lasting_entries, now)
    retained_ids = {entry.id for entry in retained} | {RESTORE_ENTRY}
    changes = [stored[id_].build_delete() for id_ in sorted(stored.keys() - retained_ids)]
    oldest_first = reversed(retained)
    changes += [build_write(entry, None) for entry in oldest_first if entry.id not in stored]
    if not changes:
        return []
    return [merge_all(changes[:CHANGES_PER_TRANSACTION_MAX], "add and drop events")]


def _find_repeated_changes(state: ClusterState, entries: Iterable[Activity]) -> list[str]:
    """Return the ids of the entries that repeat a node's change which was witnessed while there was no leader.

    A new leader declares such a node down when the quorum is back, which may be hours after the node has failed.
    """
    changes_by_text = {}
    for stored in state.nodes.values():
        for status in NodeStatus:
            changes_by_text[describe_node_status(stored.value.name, status)] = stored.value, status

    repeated_ids = []
    last_changes: dict[NodeId, _NodeChange] = {}
    node_entries = [entry for entry in entries if entry.text in changes_by_text]
    for entry in sorted(node_entries, key=lambda entry: (entry.at, entry.id)):
        node, status = changes_by_text[entry.text]
        is_witnessed = entry.id == create_witnessed_change(node.id, node.name, status, entry.at).id
        change = _NodeChange(status is NodeStatus.UP, is_witnessed)
        last = last_changes.get(node.id)
        if last is not None and last.is_up == change.is_up and (last.is_witnessed or is_witnessed):
            repeated_ids.append(entry.id)
        else:
            last_changes[node.id] = change
    return repeated_ids


def _select_retained(entries: Iterable[Activity], now: float) -> list[Activity]:
    """Return the entries that fit within the limits, newest first."""
    unexpired = (entry for entry in entries if now - entry.at < RETENTION_S)
    recent = sorted(unexpired, key=lambda entry: (-entry.at, entry.id))
    # Interleaving moves the old entries of the busiest kinds and stacks to the end, where the limit cuts them off.
    by_kind = _interleave(recent, lambda entry: (entry.stack, entry.kind), ENTRIES_PER_KIND_MAX)
    by_stack = _interleave(by_kind, lambda entry: entry.stack, ENTRIES_MAX)
    retained_ids = {entry.id for entry in by_stack[:ENTRIES_MAX]}
    return [entry for entry in recent if entry.id in retained_ids]


def _interleave(entries: list[Activity], group_of: Callable[[Activity], Hashable], count_max: int) -> list[Activity]:
    """Return the first entry of every group, then the second of every group, and so on up to `count_max`."""
    counts = Counter[Hashable]()
    ranks = {}
    for entry in entries:
        group = group_of(entry)
        counts[group] += 1
        ranks[entry.id] = counts[group]
    within_limit = [entry for entry in entries if ranks[entry.id] <= count_max]
    return sorted(within_limit, key=lambda entry: ranks[entry.id])


def _derive_deploys(state: ClusterState) -> Iterator[Activity]:
    """Yield entries for the approvals of each deployment, its activation and its outcome."""
    for stored in state.tables[DEPLOYMENTS].objects.values():
        deployment = stored.value
        if deployment.is_only_rehearsal:
            continue
        stack = deployment.stack
        author = deployment.author or "the cluster"
        status = deployment.status
        # Numbers start again when a stack is removed and deployed anew, so the key includes the time.
        dedup_key = f"{deployment.number} {deployment.created_at}"
        name = _name_deployment(deployment)

        for approval in deployment.approvals:
            text = f"{approval.author} approved the risk {approval.risk} of {name}"
            event = f"{dedup_key} {approval.risk}"
            yield create_activity(event, approval.at, stack, text, ActivityKind.ROLLOUT, is_failure=False)

        if deployment.activated_at:
            text = f"{author} started {name}"
            if deployment.changed:
                text += f", changing {', '.join(deployment.changed)}"
            yield create_activity(
                dedup_key, deployment.activated_at, stack, text, ActivityKind.ROLLOUT, is_failure=False
            )

        if status in OUTCOMES:
            text = f"{name} by {author} {OUTCOMES[status]}"
            if status is DeploymentStatus.FAILED and deployment.rolled_back_by:
                text += ", and so has its rollback"
            if deployment.reason:
                text += f": {deployment.reason}"
            if deployment.updates:
                text = f"{text.rstrip('.')}. {_summarize_update(deployment)}"
            kind = ActivityKind.DEPLOY if _is_result(state, deployment) else ActivityKind.ROLLOUT
            yield create_activity(f"{dedup_key} {status}", deployment.ended_at, stack, text, kind, status.is_failure)

        probation = deployment.probation
        if deployment.updates and probation is not None and probation.settled_at:
            evidence = f"{probation.request_count:,} requests" if probation.request_count else "no request"
            text = f"{name} by {author} has settled, after a day with {evidence} at the ingress."
            text += f" {_summarize_update(deployment)}"
            event = f"{dedup_key} settled"
            yield create_activity(event, probation.settled_at, stack, text, ActivityKind.DEPLOY, is_failure=False)


def _is_result(state: ClusterState, deployment: Deployment) -> bool:
    """Return whether receivers are told of a deployment's outcome, which gets exactly one notification."""
    status = deployment.status
    if status in (DeploymentStatus.SUPERSEDED, DeploymentStatus.CANCELLED):
        return False
    if status is DeploymentStatus.HEALTHY and deployment.updates and deployment.probation:
        return False  # an update has not succeeded before it has settled
    if is_stranded_update(deployment):
        return False  # a critical alert tells this, with the way back
    if not deployment.is_automatic_rollback:
        return True

    # The undone deployment tells the result of its rollback. Only a failure after that is news.
    history = [stored.value for stored in state.deployments[deployment.stack].values()]
    undone = next((other for other in history if other.rolled_back_by == deployment.number), None)
    return status.is_failure and (undone is None or undone.status is DeploymentStatus.ROLLED_BACK)


def _name_deployment(deployment: Deployment) -> str:
    name = f"deployment {deployment.number} of {deployment.stack}"
    if deployment.commit:
        name += f" (commit {deployment.commit[:8]})"
    if deployment.updates:
        name += f" (an update of {describe_updates(deployment.updates)})"
    if deployment.is_restore:
        name += f" (a restore of the data of {format_time(deployment.data_at, 'second')})"
    elif deployment.rollback_to:
        name += f" (a rollback to deployment {deployment.rollback_to})"
    if deployment.rolled_back_service:
        name += f" (a rollback of {deployment.rolled_back_service})"
    return name


def _summarize_update(deployment: Deployment) -> str:
    """Return what the owner of an update wants to know besides its outcome. A report's details stay in the cluster."""
    sentences = []
    report = deployment.binding_report
    if report is not None and report.outcome is not RehearsalOutcome.FAILED:
        sentences.append(f"Rehearsal: {report.outcome}.")
    if deployment.status.is_failure and not deployment.is_activated:
        sentences.append("Production is untouched.")
    fixes = list(dict.fromkeys(chain.from_iterable(update.fixes for update in deployment.updates)))
    if fixes and deployment.status is DeploymentStatus.HEALTHY:
        sentences.append(f"Fixed: {format_name_list(fixes)}.")
    return " ".join([*sentences, f"See 'swarmlet history {deployment.stack} {deployment.number}'."])


def _derive_rollouts(state: ClusterState) -> Iterator[Activity]:
    """Yield the rollouts that are no part of a deploy: restarts, rotated secrets and automatic rollbacks."""
    for service, stored in state.rollouts.items():
        rollout = stored.value
        stack = stack_of(service)
        deploy = state.current_deployment(stack)
        _, _, service_name = service.partition(".")
        # Skip a rollout that the stack's current deploy has started, since the deploy has its own entry.
        if deploy is None or deploy.value.changed.get(service_name) == rollout.revision:
            continue
        began_after_deploy = deploy.value.activated_at < rollout.started_at
        if began_after_deploy:
            text = f"{service} began {'a rollback' if rollout.rollback else 'to replace its tasks'}"
            dedup_key = f"{service} {rollout.started_at}"
            yield create_activity(dedup_key, rollout.started_at, stack, text, ActivityKind.ROLLOUT, is_failure=False)


def _derive_autoscaling(state: ClusterState) -> Iterator[Activity]:
    """Yield the autoscaler's first change of a service in each hour and direction."""
    for service, stored in state.autoscaling.items():
        for change in sorted(stored.value.changes, key=lambda change: change.at):
            text = f"the autoscaler scaled {service} from {change.before} to {change.after}"
            dedup_key = f"{service} autoscaled {change.after > change.before} {change.at // HOUR_S}"
            yield create_activity(dedup_key, change.at, stack_of(service), text, ActivityKind.ROLLOUT, is_failure=False)


def _derive_missed_runs(state: ClusterState) -> Iterator[Activity]:
    """Yield an entry for the last scheduled time that each job has missed."""
    for service, stored in state.jobs.items():
        if missed_at := stored.value.missed_last:
            text = f"{service}: {describe_missed_run(missed_at)}"
            dedup_key = f"{service} missed {missed_at}"
            yield create_activity(dedup_key, missed_at, stack_of(service), text, ActivityKind.ROLLOUT, is_failure=True)


def _derive_crashes(state: ClusterState, observed: ObservedState, now: float) -> Iterator[Activity]:
    """Yield an entry for each service that has crashed in the last hour. Runs of jobs are left out.

    Nodes are not fully trusted: a node's report counts only for its own tasks, and none of its text is quoted.
    """
    for stored in state.tasks.values():
        task = stored.value
        if task.run:  # the task belongs to a run of a job
            continue
        status = observed.status_of(task)
        crash = status.last_crash if status else None
        if crash and crash.by in CRASH_CAUSES and now - HOUR_S < crash.at <= now:
            text = f"a task of {task.service} {CRASH_CAUSES[crash.by]} on {_name_node(state, task.node)}"
            if crash.exit_code:
                text += f" (exit status {crash.exit_code})"
            dedup_key = f"{task.service} {crash.at // HOUR_S}"  # one entry per service and hour
            yield create_activity(
                dedup_key, crash.at, stack_of(task.service), text, ActivityKind.CRASH, is_failure=True
            )


def _derive_nodes(state: ClusterState) -> Iterator[Activity]:
    """Yield the status changes of nodes. A node that keeps failing gets one summary entry per hour instead."""
    for stored in state.nodes.values():
        node = stored.value
        failures = stored.value.recent_failures
        if len(failures) == RECENT_FAILURES_MAX and node.status_since - failures[0] < HOUR_S:
            text = f"node {node.name} has failed {RECENT_FAILURES_MAX} times within an hour"
            dedup_key = f"{node.id} hour {failures[-1] // HOUR_S}"
            yield create_activity(dedup_key, failures[-1], "", text, ActivityKind.NODE, is_failure=True)
            continue
        # Include the recorded failures, so that a failure is listed even if the node has already recovered.
        status_by_time = {node.status_since: node.status, **dict.fromkeys(failures, NodeStatus.DOWN)}
        if node.status is NodeStatus.DOWN and node.status_since not in failures:
            del status_by_time[node.status_since]  # only its agent had been gone, which has an entry already
        is_new_record = stored.created == stored.revision  # it has not been written since its creation
        for at, status in status_by_time.items():
            text = f"node {node.name} has joined" if is_new_record else describe_node_status(node.name, status)
            yield create_activity(f"{node.id} {at}", at, "", text, ActivityKind.NODE, status is NodeStatus.DOWN)


def _derive_volumes(state: ClusterState) -> Iterator[Activity]:
    """Yield an entry for each finished volume operation, except snapshots and cancelled operations."""
    for stored in state.volume_operations.values():
        operation = stored.value
        if not operation.is_finished or operation.is_cancelled or operation.kind is OperationKind.SNAPSHOT:
            continue
        action: str = "deletion" if operation.kind is OperationKind.DELETE else operation.kind
        if operation.converts_to_btrfs:
            action = "conversion to btrfs"
        text = f"the {action} of {', '.join(ref.name for ref in operation.volumes)}"
        if operation.kind in (OperationKind.MOVE, OperationKind.FAILOVER) and operation.source != operation.target:
            text += f" from {_name_node(state, operation.source)} to {_name_node(state, operation.target)}"

        is_failure = operation.step is OperationStep.FAILED
        if is_failure:
            dedup_key = f"{text} {operation.step_since // HOUR_S}"  # repeated failures make one entry per hour
            text += f" has failed: {operation.error}"
        else:
            dedup_key = operation.id
            text += " is complete"
        yield create_activity(dedup_key, operation.step_since, operation.stack, text, ActivityKind.VOLUME, is_failure)


class _BackupEvent(NamedTuple):
    step: str
    at: float
    text: str
    error: str


def _derive_backups(state: ClusterState) -> Iterator[Activity]:
    """Yield entries for each volume's last failed backup, newest backup and latest test restore."""
    for stored in state.tables[VOLUME_BACKUPS].objects.values():
        record = stored.value
        name = record.volume_name
        events: list[_BackupEvent] = []
        if record.error:
            events.append(_BackupEvent("attempt", record.finished_at, f"a backup of {name} has failed", record.error))
        # An entry for each hourly backup would crowd out the others.
        if record.backups and (record.backups[-1].warning or not record.backups[-1].is_interim):
            newest = record.backups[-1]
            text = f"{name} was backed up to {newest.repository} ({format_size(newest.size_bytes)})"
            events.append(_BackupEvent("backup", newest.created_at, text, newest.warning))
        test = next((backup.test for backup in reversed(record.backups) if backup.test), None)
        if test:
            failure = "not completed" if test.is_inconclusive else "failed"
            text = f"backup {test.backup} of {name} has {failure if test.error else 'passed'} its test restore"
            events.append(_BackupEvent("test", test.finished_at, text, test.error))

        for event in events:
            is_failure = bool(event.error)
            dedup_key = f"{name} {event.step} {is_failure} {event.at // HOUR_S}"
            sentence = f"{event.text}: {event.error}" if is_failure else event.text
            yield create_activity(dedup_key, event.at, record.stack, sentence, ActivityKind.BACKUP, is_failure)


def _derive_alerts(state: ClusterState) -> Iterator[Activity]:
    """Yield an entry for the opening of each incident, and another for its resolution."""
    for stored in state.tables[INCIDENTS].objects.values():
        incident = stored.value
        # The voter that stores a lost quorum also stores its events, with their own times.
        if incident.is_inhibited or incident.rule is AlertRule.QUORUM_LOST:
            continue
        dedup_key = f"{incident.id} {incident.opened_at}"
        text = f"{incident.rule} is firing: {incident.summary}"
        yield create_activity(dedup_key, incident.opened_at, incident.stack, text, ActivityKind.ALERT, is_failure=True)

        if resolved_at := incident.resolved_at:
            duration = format_duration(resolved_at - incident.opened_at)
            text = f"{incident.rule} of {incident.subject} is resolved after {duration}"
            yield create_activity(
                f"{dedup_key} resolved", resolved_at, incident.stack, text, ActivityKind.ALERT, is_failure=False
            )


def _name_node(state: ClusterState, node: NodeId) -> str:
    return state.identities[node].value.name if node in state.identities else node
