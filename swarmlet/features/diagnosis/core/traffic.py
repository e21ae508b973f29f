"""Combines what the ingress, the proxy and a service's own log show about its work: it fails, succeeds, or is unknown.

Unknown is not success. A passing health check is no evidence either, since many check only that the program runs.
"""

import re
from collections.abc import Sequence

from swarmlet.features.diagnosis.core import requests
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, ServiceFacts
from swarmlet.features.diagnosis.core.output import (
    CLIENT_DISCONNECT,
    RETRY,
    count_logged_requests,
    list_logged_requests,
    shows_progress,
)
from swarmlet.features.diagnosis.core.ranking import Failure, FailureRecord
from swarmlet.model.evidence import LINES_MAX, RECENT_WORK_S, OutputLine, RequestOutcomes

INGRESS_REPORT_S = 5.5
"""The data plane reports its requests with each heartbeat, so their times are known only this precisely."""
FAILURES_MAX = 50
FULL_WINDOW_REQUESTS = 100
"""With this many requests, the ingress may have forgotten earlier ones."""
RECENT_RETRIES_S = 60.0
_SURRENDER = re.compile(r"(?i)\b(g(iving|ave) up|exhausted|exceeded)\b")


def collect_lines(service: ServiceFacts, since: float) -> list[OutputLine]:
    """Return a service's log lines since a Unix time, from the log archive and from its tasks' snapshots.

    The snapshots' lines are listed task by task and not sorted by time, so that stack traces stay in one piece.
    """
    snapshot_lines: list[OutputLine] = []
    for task in service.tasks:
        live_snapshot = task.now
        known_lines = set(map(_identify_line, snapshot_lines))
        for run in (*reversed(task.crashes), live_snapshot):
            if run:
                new_lines = [line for line in run.lines if _identify_line(line) not in known_lines]
                snapshot_lines += new_lines
                known_lines.update(map(_identify_line, new_lines))

    known_lines = set(map(_identify_line, snapshot_lines))
    lines = [line for line in service.archived_lines if _identify_line(line) not in known_lines]
    lines += snapshot_lines
    return [line for line in lines if line.at >= since and not CLIENT_DISCONNECT.match(line.text)]


def describe_failures(facts: DiagnosisFacts, service: ServiceFacts) -> str:
    """Describe a service's failing requests or connections, or return an empty string."""
    if measured := requests.describe_traffic_failures(facts, service):
        return measured
    logged = _count_logged(facts, service)
    if not _is_log_failing(service, logged):
        return ""
    # A caller that retries hides occasional errors from its users.
    if requests.count_successes(logged) and has_only_working_callers(facts, service):
        return ""
    return requests.describe_outcomes(logged, "in its log")


def describe_successes(facts: DiagnosisFacts, service: ServiceFacts) -> str:
    """Describe a service's successful requests. Return "" if its requests fail, or if none is known to succeed."""
    logged = _count_logged(facts, service)
    if requests.describe_traffic_failures(facts, service) or _is_log_failing(service, logged):
        return ""
    candidates = []
    last_request_at = facts.at - service.requests.last_error_age_s
    if service.requests.requests_since or last_request_at >= requests.find_ready_time(facts, service):
        candidates.append(service.requests)
    # Without any client, the requests in the log are those of its health check.
    if service.requests.requests or any(port.proxied for port in service.ports):
        candidates.append(logged)
    for outcomes in candidates:
        if requests.is_succeeding(outcomes):
            return f"{requests.count_successes(outcomes)} of the last {outcomes.requests} requests to {service.id}"
    return ""


def is_stack_serving(facts: DiagnosisFacts, stack: str) -> bool:
    """Return whether the requests to any service of a stack succeed."""
    return any(describe_successes(facts, service) for service in facts.services.values() if service.stack == stack)


def has_only_working_callers(facts: DiagnosisFacts, service: ServiceFacts) -> bool:
    """Return whether a direct or indirect caller is seen to succeed, and the requests of no such caller fail."""
    callers = [service]
    for callee in callers:  # the list grows, and holds each service at most once
        for candidate in facts.services.values():
            if callee.id in candidate.known_callees and all(candidate is not caller for caller in callers):
                callers.append(candidate)
    del callers[0]
    if any(requests.describe_traffic_failures(facts, caller) for caller in callers):
        return False
    return any(describe_successes(facts, caller) or _retries_successfully(facts, caller) for caller in callers)


def record_failed_requests(
    facts: DiagnosisFacts, service: ServiceFacts, lines: Sequence[OutputLine], clock_ahead_s: float
) -> FailureRecord:
    """Return when a service's requests failed, from the most precise source that saw any. `lines` are its log."""
    window_start = facts.at - RECENT_WORK_S
    logged_times = [request.at - clock_ahead_s for request in list_logged_requests(lines) if request.status >= 500]
    logged_times = [at for at in logged_times if at >= window_start]
    ingress = service.requests
    # A log that shows few of the failures misses some, as when the ingress gives up before the task answers.
    if logged_times and (len(logged_times) >= requests.SERVER_ERRORS_MIN or not ingress.server_errors):
        latest_times = logged_times[-FAILURES_MAX:]
        if len(logged_times) > FAILURES_MAX:
            window_start = latest_times[0]
        elif len(lines) >= LINES_MAX:
            window_start = min(line.at for line in lines) - clock_ahead_s
        return FailureRecord(tuple(Failure(at, at) for at in latest_times), window_start)

    # 4xx responses are normal, so they count only if no request succeeds.
    if ingress.error_reports and (ingress.server_errors or requests.is_failing(ingress)):
        failures = []
        for report in ingress.error_reports:
            reported_at = facts.at - report.age_s
            failures.append(Failure(reported_at - INGRESS_REPORT_S, reported_at, report.errors))
        failures.sort()
        if ingress.requests >= FULL_WINDOW_REQUESTS:
            window_start = failures[0].start
        return FailureRecord(tuple(failures), window_start, facts.at - INGRESS_REPORT_S)

    # The proxy keeps only the time of a port's last failure, so nothing is known about any other time.
    last_times = [facts.at - port.last_failure_age_s for port in service.ports if port.unserved + port.reset]
    return FailureRecord(tuple(Failure(at, at) for at in sorted(last_times)), known_since=facts.at)


def _is_log_failing(service: ServiceFacts, logged: RequestOutcomes) -> bool:
    """Return whether the statuses in a service's log show that its requests fail. Only 5xx statuses count."""
    # If the ingress is its only client and saw no such status, the log is about the service's own outgoing calls.
    has_only_ingress = service.requests.requests and not any(port.proxied for port in service.ports)
    if has_only_ingress and not service.requests.server_errors and requests.is_succeeding(service.requests):
        return False
    return bool(logged.server_errors) and requests.is_failing(logged)


def _retries_successfully(facts: DiagnosisFacts, caller: ServiceFacts) -> bool:
    """Return whether a caller's log shows that it retries its calls, never gives up, and completes its work."""
    lines = collect_lines(caller, facts.at - RECENT_RETRIES_S)
    retry_times = [line.at for line in lines if RETRY.search(line.text)]
    has_given_up = any(_SURRENDER.search(line.text) for line in lines)
    return bool(retry_times) and not has_given_up and shows_progress(lines, since=min(retry_times))


def _count_logged(facts: DiagnosisFacts, service: ServiceFacts) -> RequestOutcomes:
    """Count the recent requests in a service's log since it became ready."""
    if not any(task.is_desired and task.is_ready for task in service.tasks):
        return RequestOutcomes()
    host = facts.hosts.get(service.tasks[0].node)
    clock_ahead_s = host.clock_ahead_s if host else 0.0
    since = max(facts.at - RECENT_WORK_S, requests.find_ready_time(facts, service))
    return count_logged_requests(collect_lines(service, since + clock_ahead_s), facts.at + clock_ahead_s)


def _identify_line(line: OutputLine) -> tuple[float, str]:
    """Return a key that is equal for the copies of one line in the log archive and in a snapshot."""
    return round(line.at, 3), line.text
