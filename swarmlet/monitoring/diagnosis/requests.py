"""Decides whether a service's requests are failing, from the counts of the ingress or of an access log."""

from collections.abc import Sequence

from swarmlet.model.evidence import RequestOutcomes
from swarmlet.monitoring.diagnosis.facts import DiagnosisFacts, ServiceFacts
from swarmlet.monitoring.diagnosis.hypotheses import format_duration

SERVER_ERRORS_MIN, SERVER_ERROR_SHARE_MIN = 3, 0.01
CLIENT_ERRORS_MIN = 5
MISSED_ERRORS_MIN = 10
"""A failure is over once this many errors would have occurred at the earlier rate, and none did."""


def sum_outcomes(nodes: Sequence[RequestOutcomes]) -> RequestOutcomes:
    """Add up the request outcomes of several nodes."""
    failed = [node for node in nodes if node.server_errors] or nodes
    return RequestOutcomes.model_construct(  # a node's false counts must not make the sum invalid
        requests=sum(node.requests for node in nodes),
        client_errors=sum(node.client_errors for node in nodes),
        server_errors=sum(node.server_errors for node in nodes),
        requests_since=sum(node.requests_since for node in failed),
        last_error_age_s=min((node.last_error_age_s for node in failed), default=0),
    )


def is_failing(outcomes: RequestOutcomes) -> bool:
    """Return whether no request succeeds, or server errors are frequent and have not stopped."""
    errors, since = outcomes.server_errors, outcomes.requests_since
    if errors + outcomes.client_errors >= outcomes.requests:
        return errors > 0 or outcomes.client_errors >= CLIENT_ERRORS_MIN
    is_over = since * errors >= MISSED_ERRORS_MIN * (outcomes.requests - since)
    return errors >= max(SERVER_ERRORS_MIN, SERVER_ERROR_SHARE_MIN * outcomes.requests) and not is_over


def describe_outcomes(outcomes: RequestOutcomes, source: str) -> str:
    """Describe the errors among the requests that `source` counted."""
    errors = outcomes.server_errors or outcomes.client_errors
    result = "got a 5xx status" if outcomes.server_errors else "got a 4xx status or were abandoned by the client"
    age = format_duration(outcomes.last_error_age_s)
    return f"{errors} of its last {outcomes.requests} requests {source} {result}, the latest {age} ago"


def describe_ingress_failures(facts: DiagnosisFacts, service: ServiceFacts) -> str:
    """Describe a service's failing ingress requests. Return "" if all its tasks have become ready since."""
    if not is_failing(service.requests):
        return ""
    ready_at = [
        task.status.changed_at - (facts.hosts[task.node].clock_ahead_s if task.node in facts.hosts else 0)
        for task in service.tasks
        if task.is_wanted and task.status and task.status.ready
    ]
    is_over = min(ready_at, default=0) > facts.at - service.requests.last_error_age_s
    return "" if is_over else describe_outcomes(service.requests, "through the ingress")
