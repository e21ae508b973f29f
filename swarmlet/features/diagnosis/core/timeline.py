"""Selects the lines that best show a failure, by time and by the dependency graph.

A line is relevant if it appears around the measured failures, if the last healthy revision did not print it, or if it
reads like an error. Lines are only quoted here, so a poor choice cannot name a wrong cause.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from swarmlet.features.diagnosis.core import calls
from swarmlet.features.diagnosis.core.cases import DISCONNECT, TaskUnderDiagnosis, build_task_case, failed_runs
from swarmlet.features.diagnosis.core.circumstances import describe_changes
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, ServiceFacts
from swarmlet.features.diagnosis.core.output import LineGroup, group_lines, list_logged_requests, normalize_line, quote
from swarmlet.model.evidence import RECENT_WORK_S, OutputLine
from swarmlet.model.quantities import format_duration

# The window around a failure.
BEFORE_S = 3.0
AFTER_S = 2.0
FAILURES_MAX = 20
CANDIDATES_MAX = 30
OWN_LINES_MAX = 4
LAST_LINES_MAX = 3
PEER_LINES_MAX = 5
PEERS_MAX = 8


class RankedLine(NamedTuple):
    """A message with its relevance and its description."""

    relevance: int
    group: LineGroup
    is_near: bool
    text: str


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
        if port.unserved + port.reset:
            times.add(case.facts.at - port.last_failure_age_s)
    requests = case.service.requests
    if requests.server_errors or (requests.client_errors and case.failed_requests):
        times.add(case.facts.at - requests.last_error_age_s)
    return sorted(times)[-FAILURES_MAX:]


def rank_own_lines(case: TaskUnderDiagnosis) -> list[RankedLine]:
    """Return the relevant messages of a failed run, or of a ready task's service since that task started."""
    lines = case.run.lines if case.is_failing else _collect_lines(case.service, case.run.started_at or 0)
    return _rank_lines(case, lines, list_failure_times(case))


def describe_own_output(case: TaskUnderDiagnosis) -> Iterator[str]:
    """Yield a task's most relevant lines, then its last ones, which may be in any language or format."""
    yield from (line.text for line in rank_own_lines(case)[:OWN_LINES_MAX])
    for group in reversed(group_lines(case.run.lines)[: LAST_LINES_MAX if case.is_failing else 1]):
        yield f"its output ends with: {quote(group.text)}"
    if not case.run.lines and case.run.started_at:
        yield f"not read: {'; '.join(map(quote, case.run.missing))}" if case.run.missing else "it printed nothing"


def describe_first_exit(case: TaskUnderDiagnosis) -> Iterator[str]:
    """Yield the first exit among a service's current tasks, unless the examined run repeats it."""
    earliest_runs = []
    for task in case.service.tasks:
        if task.is_desired or task is case.task:
            earliest_runs += failed_runs(task)[-1:]
    first = min(earliest_runs, key=lambda run: run.at, default=None)
    if first is None or first.end is None or first is case.run:
        return
    worst = max(group_lines(first.lines), key=lambda group: group.severity, default=None)
    is_same_end = case.run.end and (case.run.end.by, case.run.end.exit_code) == (first.end.by, first.end.exit_code)
    repeated = {normalize_line(line.text) for line in case.run.lines}
    if not is_same_end or (worst and normalize_line(worst.text) not in repeated):
        output = f", after it printed {quote(worst.text)}" if worst else ""
        age = format_duration(max(case.facts.at + case.host.clock_ahead_s - first.at, 0))
        yield f"its first exit was {age} ago: {quote(first.end.reason or first.end.by)}{output}"


def describe_peers(case: TaskUnderDiagnosis) -> Iterator[str]:
    """Yield what a task's dependencies and callers printed around its failures, their exits and their changes."""
    peers = find_peers(case)
    failures = list_failure_times(case)
    since = min(failures, default=case.facts.at) - RECENT_WORK_S
    ranked_lines = []
    for peer in peers:
        peer_lines = _rank_lines(peer, _collect_lines(peer.service, since), failures)
        for line in peer_lines[: PEER_LINES_MAX - 2]:
            ranked_lines.append(line._replace(text=f"{peer.service.id}: {line.text}"))
    ranked_lines.sort(key=lambda line: -line.relevance)
    for line in ranked_lines[:PEER_LINES_MAX]:
        yield line.text

    for peer in peers:
        for event in describe_history(peer):
            yield f"{peer.service.id}: {event}"


def describe_history(case: TaskUnderDiagnosis) -> Iterator[str]:
    """Yield a service's first exit, and what the last deploy changed in it."""
    yield from describe_first_exit(case)
    if case.service.is_in_last_deploy and case.revision and case.revision.healthy_before:
        yield from describe_changes(case.revision, case.facts.at)


def find_peers(case: TaskUnderDiagnosis) -> list[TaskUnderDiagnosis]:
    """Return a task of each direct or indirect dependency, nearest first, and then of each caller."""
    services = case.facts.services
    candidates = [services[service_id] for service_id in calls.find_called_services(case)]
    candidates += [service for service in services.values() if service.stack == case.service.stack]
    candidate_cases = {}
    for service in candidates[:CANDIDATES_MAX]:
        if candidate_case := pick_case(case.facts, service):
            candidate_cases[service.id] = candidate_case

    # Search the dependencies breadth first, starting at the task itself.
    reached = {case.service.id: case}
    for position in range(PEERS_MAX):
        if position >= len(reached):
            break
        caller = list(reached.values())[position]
        for service_id in calls.find_called_services(caller):
            if service_id in candidate_cases and service_id not in reached:
                reached[service_id] = candidate_cases[service_id]

    # Append the callers.
    for service_id, other in candidate_cases.items():
        if case.service.id in calls.find_called_services(other):
            reached[service_id] = other
    return list(reached.values())[1 : PEERS_MAX + 1]


def pick_case(facts: DiagnosisFacts, service: ServiceFacts) -> TaskUnderDiagnosis | None:
    """Return the first of a service's tasks that can be examined."""
    for task in service.tasks:
        if case := build_task_case(facts, service, task):
            return case
    return None


def _collect_lines(service: ServiceFacts, since: float) -> list[OutputLine]:
    """Merge a service's output task by task, so that stack traces stay whole."""
    recorded: dict[tuple[float, str], OutputLine] = {}
    for task in service.tasks:
        for run in (*reversed(task.crashes), task.now):
            if run:
                recorded.update((_identify_line(line), line) for line in run.lines)

    lines = [line for line in service.archived_lines if _identify_line(line) not in recorded]
    lines += recorded.values()
    return [line for line in lines if line.at >= since and not DISCONNECT.match(line.text)]


def _identify_line(line: OutputLine) -> tuple[float, str]:
    return round(line.at, 3), line.text


def _rank_lines(case: TaskUnderDiagnosis, lines: Sequence[OutputLine], failures: Sequence[float]) -> list[RankedLine]:
    ranked = []
    for group in group_lines(lines, case.healthy_output):
        times = [at - case.host.clock_ahead_s for at in group.times]
        matched_failures, matched_lines = _count_coincidences(times, failures)
        is_near = matched_failures > 0
        is_repeated = len(times) > 1 and is_near and matched_failures >= min(2, len(failures))
        if not (group.severity or group.is_new or is_repeated):
            continue

        # A line that is printed only around failures says more than a heartbeat, which is also printed then.
        is_specific = len(times) > 1 and 2 * matched_lines > len(times)
        relevance = 2 * (group.severity + group.is_new + is_near) + group.has_trace + is_specific

        # Say how often and when it was printed.
        count = f" {len(times)} times" if len(times) > 1 else ""
        if lines is case.run.lines and case.run.end:
            when = ""
        elif is_near and set(times).isdisjoint(failures):  # otherwise these lines are the failures
            when = f" around {matched_failures} of {len(failures)} failures"
        else:
            age = format_duration(max(case.facts.at - max(times), 0))
            when = f", last {age} ago" if count else f" {age} ago"
        novelty = ", which the last healthy revision did not" if group.is_new else ""
        text = f"it printed{count}{when}{novelty}: {quote(group.text)}"
        ranked.append(RankedLine(relevance, group, is_near, text))
    return sorted(ranked, key=lambda line: -line.relevance)


def _count_coincidences(times: Sequence[float], failures: Sequence[float]) -> tuple[int, int]:
    """Return how many failures have a line in their window, and how many lines are in a failure's window."""
    matched_failures = 0
    for failure in failures:
        matched_failures += any(-BEFORE_S <= at - failure <= AFTER_S for at in times)
    matched_lines = 0
    for at in times:
        matched_lines += any(-BEFORE_S <= at - failure <= AFTER_S for failure in failures)
    return matched_failures, matched_lines
