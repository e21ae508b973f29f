"""Decides whether a service's requests are failing, from the counts of the ingress, the proxy or an access log."""

from collections.abc import Sequence
from itertools import chain

from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, ServiceFacts
from swarmlet.model.evidence import ITEMS_MAX, PortOutcomes, RequestOutcomes
from swarmlet.model.quantities import format_duration

SERVER_ERRORS_MIN = 3
SERVER_ERROR_SHARE_MIN = 0.01
CLIENT_ERRORS_MIN = 5
SUCCESSES_PER_ERROR_MIN = 3
MISSED_ERRORS_MIN = 10
"""A failure is over once this many errors would have occurred at the earlier rate, and none did."""
# Healthy servers also reset a few connections, and one connection may carry many requests.
FAILED_CONNECTIONS_MIN = 3
FAILED_CONNECTION_SHARE_MIN = 0.1
MISSED_FAILURES_MIN = 3
"""Like `MISSED_ERRORS_MIN`, for failed connections."""
_PORT_COUNTS = ("proxied", "unserved", "reset", "connections", "connections_since")


def sum_outcomes(nodes: Sequence[RequestOutcomes]) -> RequestOutcomes:
    """Add up the request outcomes of several nodes."""
    # The fields about the last error are taken from the nodes that saw a server error, or from all if none did.
    nodes_with_errors = [node for node in nodes if node.server_errors] or nodes
    error_reports = list(chain.from_iterable(node.error_reports for node in nodes_with_errors))
    error_reports.sort(key=lambda report: report.age_s)
    # Skip validation, so that a node that reports absurd counts cannot make the sum fail its range checks.
    return RequestOutcomes.model_construct(
        requests=sum(node.requests for node in nodes),
        client_errors=sum(node.client_errors for node in nodes),
        server_errors=sum(node.server_errors for node in nodes),
        requests_since=sum(node.requests_since for node in nodes_with_errors),
        last_error_age_s=min((node.last_error_age_s for node in nodes_with_errors), default=0),
        # `max` picks any message that is not empty.
        certificate_problem=max((node.certificate_problem for node in nodes_with_errors), default=""),
        error_reports=tuple(error_reports[:ITEMS_MAX]),
    )


def sum_ports(nodes: Sequence[PortOutcomes]) -> tuple[PortOutcomes, ...]:
    """Add up the connections of several nodes, by port."""
    totals: dict[int, PortOutcomes] = {}
    for node in nodes:
        total = totals.get(node.port, PortOutcomes(port=node.port))
        counts = {name: getattr(total, name) + getattr(node, name) for name in _PORT_COUNTS}
        age_s = min(total.last_failure_age_s, node.last_failure_age_s)
        totals[node.port] = total.model_copy(update={**counts, "last_failure_age_s": age_s})
    return tuple(total for _, total in sorted(totals.items()))


def is_failing(outcomes: RequestOutcomes) -> bool:
    """Return whether no request succeeds, or server errors are frequent and have not stopped."""
    errors = outcomes.server_errors
    requests_since_error = outcomes.requests_since
    no_request_succeeded = errors + outcomes.client_errors >= outcomes.requests
    if no_request_succeeded:
        return errors > 0 or outcomes.client_errors >= CLIENT_ERRORS_MIN

    # At the earlier rate, `requests_since_error * errors / earlier_requests` more errors were to be expected. If that
    # is at least `MISSED_ERRORS_MIN`, the errors have stopped. Both sides are multiplied by `earlier_requests`.
    earlier_requests = outcomes.requests - requests_since_error
    has_recovered = requests_since_error * errors >= MISSED_ERRORS_MIN * earlier_requests
    return errors >= max(SERVER_ERRORS_MIN, SERVER_ERROR_SHARE_MIN * outcomes.requests) and not has_recovered


def is_succeeding(outcomes: RequestOutcomes) -> bool:
    """Return whether requests succeed. With only a few requests, neither this nor `is_failing` may hold."""
    return count_successes(outcomes) > SUCCESSES_PER_ERROR_MIN * outcomes.server_errors or (
        outcomes.server_errors >= SERVER_ERRORS_MIN and not is_failing(outcomes)  # the errors have stopped
    )


def count_successes(outcomes: RequestOutcomes) -> int:
    """Return the number of requests that got neither a 4xx nor a 5xx status."""
    return outcomes.requests - outcomes.client_errors - outcomes.server_errors


def describe_outcomes(outcomes: RequestOutcomes, source: str) -> str:
    """Describe the errors among the requests that `source` counted."""
    errors = outcomes.server_errors or outcomes.client_errors
    result = "got a 5xx status" if outcomes.server_errors else "got a 4xx status or were abandoned by the client"
    age = format_duration(outcomes.last_error_age_s)
    return f"{errors} of its last {outcomes.requests} requests {source} {result}, the latest {age} ago"


def describe_port_failures(port: PortOutcomes) -> str:
    """Describe the latest failed connections to a port."""
    counts = {"reached no task": port.unserved, "were reset by the task": port.reset}
    failures = " and ".join(f"{count} {outcome}" for outcome, count in counts.items() if count)
    age = format_duration(port.last_failure_age_s)
    return f"of its last {port.connections} connections to port {port.port}, {failures}, the latest {age} ago"


def describe_traffic_failures(facts: DiagnosisFacts, service: ServiceFacts) -> str:
    """Describe a service's failing requests or connections. Return "" if they failed only before it became ready."""
    last_error_at = facts.at - service.requests.last_error_age_s
    if is_failing(service.requests) and find_ready_time(facts, service) <= last_error_at:
        return describe_outcomes(service.requests, "through the ingress")

    # Restarting any task resets its connections, so only failures after the last task became ready count.
    last_ready_at = max(_list_ready_times(facts, service), default=0)
    for port in service.ports:
        if last_ready_at <= facts.at - port.last_failure_age_s and _is_port_failing(port):
            return describe_port_failures(port)
    return ""


def find_ready_time(facts: DiagnosisFacts, service: ServiceFacts) -> float:
    """Return since when a service and each declared dependency have had a ready task."""
    ready_at = find_first_ready_time(facts, service)
    if not ready_at:
        return 0
    for dependency_id in service.depends_on:
        if dependency := facts.services.get(dependency_id):
            ready_at = max(ready_at, find_first_ready_time(facts, dependency))
    return ready_at


def find_first_ready_time(facts: DiagnosisFacts, service: ServiceFacts) -> float:
    """Return when the first of a service's ready tasks became ready, or 0 if none is."""
    return min(_list_ready_times(facts, service), default=0)


def _list_ready_times(facts: DiagnosisFacts, service: ServiceFacts) -> list[float]:
    """Return when each task became ready, corrected for the clock skew of its node."""
    ready_times = []
    for task in service.tasks:
        if task.is_desired and task.status and task.status.ready:
            clock_ahead_s = facts.hosts[task.node].clock_ahead_s if task.node in facts.hosts else 0
            ready_times.append(task.status.changed_at - clock_ahead_s)
    return ready_times


def _is_port_failing(port: PortOutcomes) -> bool:
    """Return whether connections to a port fail frequently, and the failures have not stopped."""
    failures = port.unserved + port.reset
    connections_since_failure = port.connections_since
    # At the earlier rate, `connections_since_failure * failures / earlier_connections` more failures were to be
    # expected. If that is at least `MISSED_FAILURES_MIN`, they have stopped. Both sides are multiplied by the divisor.
    earlier_connections = port.connections - connections_since_failure
    has_recovered = connections_since_failure * failures >= MISSED_FAILURES_MIN * earlier_connections
    return failures >= max(FAILED_CONNECTIONS_MIN, FAILED_CONNECTION_SHARE_MIN * port.connections) and not has_recovered
