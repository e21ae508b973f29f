"""Describes the context of a failure: affected revisions and nodes, start time, changes and coinciding events."""

from collections.abc import Iterable, Iterator, Sequence

from swarmlet.features.diagnosis.core.cases import TaskSymptom, TaskUnderDiagnosis, failed_runs
from swarmlet.features.diagnosis.core.facts import RevisionFacts, ServiceFacts, TaskFacts
from swarmlet.features.diagnosis.core.hypotheses import RootCause
from swarmlet.features.diagnosis.core.output import group_lines, normalize_line, quote
from swarmlet.model.evidence import TaskSnapshot
from swarmlet.model.quantities import format_duration, format_name_list

COINCIDENCE_WINDOW_S = 120.0
NAMES_SHOWN_MAX = 5


def describe_failure_context(cases: Sequence[TaskUnderDiagnosis]) -> Iterator[str]:
    """Yield evidence lines about where and when a failure occurs, and what changed.

    `cases` are the tasks of one service that fail for the same cause. The first task shows the failure best.
    """
    main_case = cases[0]
    duration_text = f" after {format_duration(main_case.run_duration_s)}" if main_case.run_duration_s else ""
    restarts = (
        f" (restarts: {main_case.task.status.restarts})"
        if main_case.task.status and main_case.task.status.restarts
        else ""
    )
    state = quote(main_case.reason) if main_case.reason else "it runs"
    yield f"task {main_case.task.id} on {main_case.task.node}{duration_text}: {state}{restarts}"

    # For a task that is ready, only the changes since the last healthy revision are of interest.
    if not main_case.is_failing:
        if main_case.revision is not None and main_case.revision.healthy_before is not None:
            yield from describe_changes(main_case.revision, main_case.facts.at)
        return

    # For a failing task, also say where the failure occurs and when it began.
    yield from _describe_spread(cases)
    if main_case.revision is not None:
        yield from describe_changes(main_case.revision, main_case.facts.at)
        yield from _describe_new_nodes(cases, main_case.revision)
    if (began_at := first_failure_time(cases)) is not None:
        yield f"it began {format_duration(main_case.facts.at - began_at)} ago"
        if events := list(_describe_preceding_events(main_case, began_at)):
            yield f"shortly before: {_format_names(events)}"


def describe_service_changes(service: ServiceFacts, cause: RootCause, now: float) -> Iterator[str]:
    """Yield a service's recent changes when no task shows the failure.

    That happens if no task could be scheduled, or a rolled back revision left no records.
    """
    # A rollback without records has the cause UNKNOWN.
    if cause in (RootCause.UNSCHEDULABLE, RootCause.UNKNOWN):
        # `failure` says why a rollout was rolled back or, for a job, why its run failed. If tasks cannot be placed, the
        # current revision is at fault. Otherwise, since the rollback is itself the newest revision, the failed one is
        # the second in the list.
        is_rolled_back = service.failure and not service.is_job and not service.is_unplaceable
        failed_index = 1 if is_rolled_back else 0
        for revision in service.revisions[failed_index : failed_index + 1]:
            yield from describe_changes(revision, now)


def describe_changes(revision: RevisionFacts, now: float) -> Iterator[str]:
    """Yield the differences between a revision and the last healthy one."""
    if revision.healthy_before is None:
        # No earlier revision was healthy, so there is nothing to compare with.
        yield f"revision {revision.number} {'was ready at first' if revision.was_healthy else 'has never been healthy'}"
    else:
        subject = f"revision {revision.number} ({format_duration(now - revision.started_at)} old)"
        # Values that this node cannot decrypt cannot be compared, so an empty list does not prove that nothing changed.
        changes = "; ".join(revision.changes) or "at most the value of a variable"
        yield f"{subject} differs from healthy revision {revision.healthy_before}: {changes}"

    # A baseline records the conditions under which a revision became healthy. The policy can change without a deploy.
    for baseline in revision.baselines:
        if baseline.policy_changes:
            changes = "; ".join(baseline.policy_changes)
            yield f"its security policy changed since revision {baseline.number} became healthy: {changes}"
            break


def first_failure_time(cases: Iterable[TaskUnderDiagnosis]) -> float | None:
    """Return the time of the earliest recorded failure, corrected for clock skew."""
    times = []
    for case in cases:
        if case.symptom >= TaskSymptom.CRASHES and (runs := failed_runs(case.task)):  # crashes, or a worse symptom
            oldest_failure = runs[-1]
            times.append(oldest_failure.at - case.host.clock_ahead_s)
        elif case.is_failing and case.task.status and case.task.status.changed_at:
            times.append(case.task.status.changed_at - case.host.clock_ahead_s)
    return min(times, default=None)


def suggest_rollback_command(case: TaskUnderDiagnosis) -> str:
    """Return the rollback command if only the current revision fails, and an earlier one was healthy, or ""."""
    revision = case.revision
    if revision is None or revision.was_healthy or revision.healthy_before is None:
        return ""
    # If the failure is not peculiar to this revision, it lies in the data or the surroundings, which a rollback keeps.
    is_healthy_spec = any(other.was_healthy and other.revision == revision.revision for other in case.service.revisions)
    if is_healthy_spec or len(_find_revisions_failing_alike(case)) > 1:
        return ""
    return f"swarmlet rollback {case.service.id}" if revision.revision == case.service.revision else ""


def _find_revisions_failing_alike(case: TaskUnderDiagnosis) -> set[str]:
    """Return the revisions whose tasks, current or replaced, last failed as the examined run did."""
    revisions = {case.task.revision}
    end = case.run.end
    for task in case.service.tasks:
        last_failure = next(iter(failed_runs(task)), None)
        if end is None or last_failure is None or last_failure.end is None or task.is_ready:
            continue
        # A task that ran well after its crash, until it was replaced, had recovered.
        has_recovered = task.crashes[0] is not last_failure and task.crashes[0].was_ready
        is_same_end = last_failure.end.by == end.by and last_failure.end.exit_code == end.exit_code
        if is_same_end and not has_recovered and _find_last_error(last_failure) == _find_last_error(case.run):
            revisions.add(task.revision)
    return revisions


def _find_last_error(run: TaskSnapshot) -> str:
    """Return the normalized text of the latest among a run's most severe messages."""
    worst_message = max(group_lines(run.lines), key=lambda group: group.severity, default=None)
    return normalize_line(worst_message.text) if worst_message else ""


def _is_healthy(task: TaskFacts) -> bool:
    return task.is_desired and task.is_ready and task.status is not None and not task.status.restarts


def _describe_spread(cases: Sequence[TaskUnderDiagnosis]) -> Iterator[str]:
    """Compare the failing tasks with the service's healthy tasks, and yield whether a revision or node stands out."""
    main_case = cases[0]
    failing_ids = {case.task.id for case in cases}
    healthy_tasks = [task for task in main_case.service.tasks if task.id not in failing_ids and _is_healthy(task)]

    # Compare revisions. `healthy_peers` are the healthy tasks that run the same revision as a failing task.
    revisions = {case.task.revision for case in cases}
    healthy_peers = [task for task in healthy_tasks if task.revision in revisions]
    failing_revisions = revisions | _find_revisions_failing_alike(main_case)
    if len(failing_revisions) > 1:
        yield f"tasks of {len(failing_revisions)} revisions fail in the same way, so the last deploy is not the cause"
    elif healthy_tasks and not healthy_peers:
        yield "only this revision fails: tasks of another one are healthy"

    # Compare nodes.
    nodes = {case.task.node for case in cases}
    peer_nodes = {task.node for task in healthy_peers}
    if healthy_peers and nodes.isdisjoint(peer_nodes):
        yield f"it fails only on {_format_names(nodes)}: the same revision is healthy on {_format_names(peer_nodes)}"
        healthy_images = {task.status.image_id for task in healthy_peers if task.status} - {""}
        if healthy_images and main_case.run.image_id and main_case.run.image_id not in healthy_images:
            yield (
                f"{main_case.task.node} has another image under that name: "
                f"{main_case.run.image_id}, not {_format_names(healthy_images)}"
            )
    elif len(nodes) > 1:
        yield f"it fails in the same way on {_format_names(nodes)}, so no single node is the cause"


def _describe_new_nodes(cases: Sequence[TaskUnderDiagnosis], revision: RevisionFacts) -> Iterator[str]:
    """Yield a line if tasks fail on nodes other than the nodes on which the service became healthy."""
    nodes = {case.task.node for case in cases}
    # A baseline records where this revision, or the last healthy one, ran when it became healthy.
    for baseline in revision.baselines:
        if baseline.nodes and (new_nodes := nodes.difference(baseline.nodes)):
            yield (
                f"revision {baseline.number} became healthy on {_format_names(baseline.nodes)}, "
                f"not on {_format_names(new_nodes)}"
            )
            return


def _describe_preceding_events(case: TaskUnderDiagnosis, began_at: float) -> Iterator[str]:
    """Yield the deploys of neighbouring services and the node changes that occurred shortly before a failure began."""
    own_revision = case.revision
    # New revisions of other services that share a network with the failing service.
    for service in case.facts.services.values():
        if service.id != case.service.id and not service.networks.keys().isdisjoint(case.service.networks):
            for revision in service.revisions[:1]:  # only the newest
                were_first_deployed_together = (
                    revision.number == 1 and own_revision is not None and own_revision.number == 1
                )
                if 0 <= began_at - revision.started_at <= COINCIDENCE_WINDOW_S and not were_first_deployed_together:
                    yield f"{service.id} got revision {revision.number}"

    # Nodes that came up or went down after the failing revision was deployed.
    for host in case.facts.hosts.values():
        changed_shortly_before_failure = 0 <= began_at - host.changed_at <= COINCIDENCE_WINDOW_S
        changed_after_deploy = own_revision is None or host.changed_at > own_revision.started_at
        if changed_shortly_before_failure and changed_after_deploy:
            yield f"{host.name} {'came up' if host.is_alive else 'went down'}"


def _format_names(names: Iterable[str]) -> str:
    return format_name_list(sorted(set(names)), NAMES_SHOWN_MAX)
