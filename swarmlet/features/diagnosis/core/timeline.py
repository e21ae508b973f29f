"""Describes the log lines that best show why a task (a `case`) fails, from its own and related services' output.

`ranking` orders the lines. They are only quoted here, so a poor choice cannot name a wrong cause.
"""

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from swarmlet.features.diagnosis.core import calls
from swarmlet.features.diagnosis.core.cases import CallerReport, TaskUnderDiagnosis, build_task_case, failed_runs
from swarmlet.features.diagnosis.core.circumstances import describe_changes
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, ServiceFacts
from swarmlet.features.diagnosis.core.output import QUOTE_CHARS_MAX, group_lines, normalize_line, quote
from swarmlet.features.diagnosis.core.ranking import RankedMessage
from swarmlet.model.evidence import TEXT_CHARS_MAX
from swarmlet.model.quantities import format_duration

# Limits on the services that are examined, and on the lines that are quoted.
CANDIDATES_MAX = 30
OWN_LINES_MAX = 4
LAST_LINES_MAX = 3
PEER_LINES_MAX = 5
LINES_PER_PEER_MAX = 3
PEERS_MAX = 8
"""The limit on peers, which are the services that a failing service calls or is called by."""


def describe_message(case: TaskUnderDiagnosis, message: RankedMessage, chars_max: int = QUOTE_CHARS_MAX) -> str:
    """Quote one of a task's ranked messages, and say how often and when it was printed."""
    group = message.group
    record = case.failure_record
    count_text = f" {len(group.times)} times" if len(group.times) > 1 else ""
    # Some failures are known from log lines. For such a line, "around the failures" would say nothing.
    is_failure_itself = group.times[-1] - case.host.clock_ahead_s in {failure.end for failure in record.failures}
    if case.run.end is not None and case.caller_report is None:
        time_text = ""
    elif message.is_background:
        time_text = ", also while nothing failed"
    elif message.matched_failures and not is_failure_itself:
        time_text = f" around {message.matched_failures} of {record.total} failures"
    else:
        age = format_duration(max(case.facts.at + case.host.clock_ahead_s - max(group.times), 0))
        time_text = f", last {age} ago" if count_text else f" {age} ago"
    novelty_text = ", which the last healthy revision did not" if group.is_new else ""
    return f"it printed{count_text}{time_text}{novelty_text}: {quote(group.text, chars_max)}"


def describe_own_output(case: TaskUnderDiagnosis) -> Iterator[str]:
    """Yield a task's most relevant log lines, and then its last lines, in case their error was not recognized."""
    for position, message in enumerate(case.ranked_messages[:OWN_LINES_MAX]):
        # Shortening can only guess which part matters, so the best line is quoted in full.
        yield describe_message(case, message, TEXT_CHARS_MAX if position == 0 else QUOTE_CHARS_MAX)
    last_line_count = LAST_LINES_MAX if case.is_failing else 1
    last_messages = group_lines(case.run.lines)[:last_line_count]  # newest first
    quoted_texts = {message.group.text for message in case.ranked_messages[:OWN_LINES_MAX]}
    last_line = next((line.text for line in reversed(case.run.lines) if line.text.strip()), "")
    for group in reversed(last_messages):
        if group.text not in quoted_texts:
            introduction = "its output ends with" if group.text == last_line else "it also printed"
            yield f"{introduction}: {quote(group.text)}"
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


def describe_peers(case: TaskUnderDiagnosis, quoted_services: Collection[str]) -> Iterator[str]:
    """Yield evidence from the services that a failing task calls or is called by. Some are quoted already."""
    peer_tasks = find_peers(case)
    # Quote the peers' log lines that are most relevant to this task's failures, with a limit for each peer.
    relevance_by_line = {}
    for peer in peer_tasks:
        if peer.service.id in quoted_services:
            continue
        related_peer = replace(peer, caller_report=CallerReport(case.failure_record))
        for message in related_peer.ranked_messages[:LINES_PER_PEER_MAX]:
            relevance_by_line[f"{peer.service.id}: {describe_message(related_peer, message)}"] = message.relevance
    yield from sorted(relevance_by_line, key=lambda line: -relevance_by_line[line])[:PEER_LINES_MAX]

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
    peers = {dependency.service.id: dependency for dependency in find_dependencies(case)}
    stack_services = [service for service in case.facts.services.values() if service.stack == case.service.stack]
    for service in stack_services[:CANDIDATES_MAX]:
        possible_caller = pick_case(case.facts, service)
        if possible_caller and case.service.id in calls.find_called_services(possible_caller):
            peers[service.id] = possible_caller
    return list(peers.values())[:PEERS_MAX]


def find_dependencies(case: TaskUnderDiagnosis) -> list[TaskUnderDiagnosis]:
    """Return one task of each service that a task calls directly or indirectly, nearest first."""
    visited = [case]
    seen_ids = {case.service.id}
    for caller in visited:  # breadth first: the list grows, up to the limit
        for service_id in calls.find_called_services(caller):
            if service_id in seen_ids or len(visited) > PEERS_MAX:
                continue
            seen_ids.add(service_id)
            if dependency := pick_case(case.facts, case.facts.services[service_id]):
                visited.append(dependency)
    return visited[1:]


def pick_case(facts: DiagnosisFacts, service: ServiceFacts) -> TaskUnderDiagnosis | None:
    """Return the first of a service's tasks that can be examined."""
    for task in service.tasks:
        if case := build_task_case(facts, service, task):
            return case
    return None
