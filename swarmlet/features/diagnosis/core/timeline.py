"""Selects the log lines that best show why a task (a `case`) fails, from its own and related services' output.

A line is relevant if it appears around the measured failures, if the last healthy revision did not print it, or if it
reads like an error. Lines are only quoted here, so a poor choice cannot name a wrong cause.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from swarmlet.features.diagnosis.core import calls
from swarmlet.features.diagnosis.core.cases import CLIENT_DISCONNECT, TaskUnderDiagnosis, build_task_case, failed_runs
from swarmlet.features.diagnosis.core.circumstances import describe_changes
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, ServiceFacts
from swarmlet.features.diagnosis.core.output import LineGroup, group_lines, list_logged_requests, normalize_line, quote
from swarmlet.model.evidence import RECENT_WORK_S, OutputLine
from swarmlet.model.quantities import format_duration

# A log line within this window around a failure counts as coinciding with the failure.
WINDOW_BEFORE_FAILURE_S = 3.0
WINDOW_AFTER_FAILURE_S = 2.0
# Limits on the failures and services that are examined, and on the lines that are quoted.
FAILURES_MAX = 20
CANDIDATES_MAX = 30
OWN_LINES_MAX = 4
LAST_LINES_MAX = 3
PEER_LINES_MAX = 5
LINES_PER_PEER_MAX = 3
PEERS_MAX = 8
"""The limit on peers, which are the services that a failing service calls or is called by."""


class RankedLine(NamedTuple):
    """A log message, rated by its relevance to a failure."""

    relevance: int
    group: LineGroup
    is_near_failure: bool
    text: str
    """The evidence line for the user, which quotes the message and says when it was printed."""


def list_failure_times(case: TaskUnderDiagnosis) -> list[float]:
    """Return the times of the latest exits, failed probes, requests and connections, on the cluster's clock."""
    # The task's node recorded these times by its own clock.
    node_times: list[float] = []
    if case.is_failing:
        node_times += [run.at for run in failed_runs(case.task)]
        node_times += [probe.at for probe in case.run.probes if probe.verdict == "failed"]
    node_times += [at for at, has_failed in list_logged_requests(case.recent_lines) if has_failed]
    if case.repeated_error:
        node_times += case.repeated_error.times
    node_times += [clue.at for clue in calls.find_call_errors(case) if clue.at]
    times = {at - case.host.clock_ahead_s for at in node_times}

    # The proxy and the ingress report ages, which need no correction.
    for port in case.service.ports:
        has_failed_connections = port.unserved + port.reset > 0
        if has_failed_connections:
            times.add(case.facts.at - port.last_failure_age_s)
    requests = case.service.requests
    # 4xx responses are normal, so they count only if the task's requests are already judged to be failing.
    if requests.server_errors or (requests.client_errors and case.failed_requests):
        times.add(case.facts.at - requests.last_error_age_s)
    return sorted(times)[-FAILURES_MAX:]


def rank_own_lines(case: TaskUnderDiagnosis) -> list[RankedLine]:
    """Rank a failing task's log messages by relevance. For a ready task, rank the messages of its whole service."""
    lines = case.run.lines if case.is_failing else _collect_lines(case.service, case.run.started_at or 0)
    return _rank_lines(case, lines, list_failure_times(case))


def describe_own_output(case: TaskUnderDiagnosis) -> Iterator[str]:
    """Yield a task's most relevant log lines, and then its last lines, in case their error was not recognized."""
    yield from (line.text for line in rank_own_lines(case)[:OWN_LINES_MAX])
    last_line_count = LAST_LINES_MAX if case.is_failing else 1
    last_messages = group_lines(case.run.lines)[:last_line_count]  # newest first
    for group in reversed(last_messages):
        yield f"its output ends with: {quote(group.text)}"
    if not case.run.lines and case.run.started_at:
        yield f"not read: {'; '.join(map(quote, case.run.missing))}" if case.run.missing else "it printed nothing"


def describe_first_exit(case: TaskUnderDiagnosis) -> Iterator[str]:
    """Describe the earliest crash among a service's current tasks, which often caused the later crashes."""
    earliest_runs = []
    for task in case.service.tasks:
        if task.is_desired or task is case.task:
            earliest_runs += failed_runs(task)[-1:]  # the list is ordered newest first
    first_crash = min(earliest_runs, key=lambda run: run.at, default=None)
    if first_crash is None or first_crash.end is None or first_crash is case.run:
        return

    # Mention the first crash only if it ended differently from the examined run, or printed a different error.
    worst_message = max(group_lines(first_crash.lines), key=lambda group: group.severity, default=None)
    examined_end = case.run.end
    first_end = first_crash.end
    is_same_end = examined_end and examined_end.by == first_end.by and examined_end.exit_code == first_end.exit_code
    examined_messages = {normalize_line(line.text) for line in case.run.lines}
    if not is_same_end or (worst_message and normalize_line(worst_message.text) not in examined_messages):
        output = f", after it printed {quote(worst_message.text)}" if worst_message else ""
        age = format_duration(max(case.facts.at + case.host.clock_ahead_s - first_crash.at, 0))
        yield f"its first exit was {age} ago: {quote(first_crash.end.reason or first_crash.end.by)}{output}"


def describe_peers(case: TaskUnderDiagnosis) -> Iterator[str]:
    """Yield evidence from a failing task's peers: the services that it calls, and the services that call it."""
    peer_tasks = find_peers(case)
    failure_times = list_failure_times(case)
    # Quote the peers' log lines that are most relevant to this task's failures, with a limit for each peer.
    since = min(failure_times, default=case.facts.at) - RECENT_WORK_S
    ranked_lines = []
    for peer in peer_tasks:
        peer_lines = _rank_lines(peer, _collect_lines(peer.service, since), failure_times)
        for line in peer_lines[:LINES_PER_PEER_MAX]:
            ranked_lines.append(line._replace(text=f"{peer.service.id}: {line.text}"))
    ranked_lines.sort(key=lambda line: -line.relevance)
    for line in ranked_lines[:PEER_LINES_MAX]:
        yield line.text

    # Then report the peers' own crashes and deploys.
    for peer in peer_tasks:
        for event in describe_history(peer):
            yield f"{peer.service.id}: {event}"


def describe_history(case: TaskUnderDiagnosis) -> Iterator[str]:
    """Yield a service's first exit, and what the last deploy changed in it."""
    yield from describe_first_exit(case)
    # `healthy_before` is the number of the last healthy revision, with which this one is compared.
    if case.service.is_in_last_deploy and case.revision and case.revision.healthy_before:
        yield from describe_changes(case.revision, case.facts.at)


def find_peers(case: TaskUnderDiagnosis) -> list[TaskUnderDiagnosis]:
    """Return one task of each related service: the dependencies of `case`, nearest first, and then its callers."""
    services = case.facts.services
    # Only the services that the task calls and those in its stack are considered. One task represents each of them.
    candidates = [services[service_id] for service_id in calls.find_called_services(case)]
    candidates += [service for service in services.values() if service.stack == case.service.stack]
    task_by_service = {}
    for service in candidates[:CANDIDATES_MAX]:
        if representative_task := pick_case(case.facts, service):
            task_by_service[service.id] = representative_task

    # Follow the calls breadth first, starting at the task itself. A dict keeps its insertion order, so `visited` is
    # also the queue: the calls of its entries from `queue_head` on have not been followed yet.
    visited = {case.service.id: case}
    for queue_head in range(PEERS_MAX):
        if queue_head >= len(visited):  # the queue is empty
            break
        caller = list(visited.values())[queue_head]
        for service_id in calls.find_called_services(caller):
            if service_id in task_by_service and service_id not in visited:
                visited[service_id] = task_by_service[service_id]

    # Append the services that call the task's service directly.
    for service_id, possible_caller in task_by_service.items():
        if case.service.id in calls.find_called_services(possible_caller):
            visited[service_id] = possible_caller
    return list(visited.values())[1 : PEERS_MAX + 1]  # the first entry is the task itself


def pick_case(facts: DiagnosisFacts, service: ServiceFacts) -> TaskUnderDiagnosis | None:
    """Return the first of a service's tasks that can be examined."""
    for task in service.tasks:
        if case := build_task_case(facts, service, task):
            return case
    return None


def _collect_lines(service: ServiceFacts, since: float) -> list[OutputLine]:
    """Return a service's log lines since a Unix time, from the log archive and from its tasks' snapshots.

    The snapshots' lines are listed task by task and not sorted by time, so that stack traces stay in one piece.
    """
    snapshot_lines: dict[tuple[float, str], OutputLine] = {}
    for task in service.tasks:
        live_snapshot = task.now
        for run in (*reversed(task.crashes), live_snapshot):
            if run:
                snapshot_lines.update((_identify_line(line), line) for line in run.lines)

    lines = [line for line in service.archived_lines if _identify_line(line) not in snapshot_lines]
    lines += snapshot_lines.values()
    return [line for line in lines if line.at >= since and not CLIENT_DISCONNECT.match(line.text)]


def _identify_line(line: OutputLine) -> tuple[float, str]:
    """Return a key that is equal for the copies of one line in the log archive and in a snapshot."""
    return round(line.at, 3), line.text


def _rank_lines(
    case: TaskUnderDiagnosis, lines: Sequence[OutputLine], failure_times: Sequence[float]
) -> list[RankedLine]:
    """Return the notable messages among `lines`, the most relevant to the failures at `failure_times` first."""
    ranked = []
    for group in group_lines(lines, case.healthy_output):
        # A message is notable if it reads like a warning or error, if the last healthy revision did not print it, or if
        # it recurs around the failures.
        times = [at - case.host.clock_ahead_s for at in group.times]
        matched_failure_count, matched_line_count = _count_coincidences(times, failure_times)
        is_near_failure = matched_failure_count > 0
        matches_needed = min(2, len(failure_times))  # it must coincide with two failures, or with the only one
        is_repeated = len(times) > 1 and is_near_failure and matched_failure_count >= matches_needed
        if not (group.severity or group.is_new or is_repeated):
            continue

        # A message that is printed mostly around failures ranks above a periodic message that merely coincides with
        # them.
        is_specific = len(times) > 1 and 2 * matched_line_count > len(times)
        # Severity, novelty and timing count double. A stack trace and specificity add one point each.
        relevance = 2 * (group.severity + group.is_new + is_near_failure) + group.has_trace + is_specific

        # Build the evidence line, which says how often and when the message was printed.
        count_text = f" {len(times)} times" if len(times) > 1 else ""
        # `lines` are either those of the examined run, or were collected from a whole service.
        is_output_of_ended_run = lines is case.run.lines and case.run.end is not None
        if is_output_of_ended_run:
            time_text = ""
        elif is_near_failure and set(times).isdisjoint(failure_times):
            # Some failure times come from log lines. For such a line, "around the failures" would say nothing.
            time_text = f" around {matched_failure_count} of {len(failure_times)} failures"
        else:
            age = format_duration(max(case.facts.at - max(times), 0))
            time_text = f", last {age} ago" if count_text else f" {age} ago"
        novelty_text = ", which the last healthy revision did not" if group.is_new else ""
        text = f"it printed{count_text}{time_text}{novelty_text}: {quote(group.text)}"
        ranked.append(RankedLine(relevance, group, is_near_failure, text))
    return sorted(ranked, key=lambda line: -line.relevance)


def _count_coincidences(line_times: Sequence[float], failure_times: Sequence[float]) -> tuple[int, int]:
    """Return how many failures have a log line close in time, and how many log lines have a failure close in time."""
    matched_failures = 0
    for failure in failure_times:
        matched_failures += any(-WINDOW_BEFORE_FAILURE_S <= at - failure <= WINDOW_AFTER_FAILURE_S for at in line_times)
    matched_lines = 0
    for at in line_times:
        matched_lines += any(
            -WINDOW_BEFORE_FAILURE_S <= at - failure <= WINDOW_AFTER_FAILURE_S for failure in failure_times
        )
    return matched_failures, matched_lines
