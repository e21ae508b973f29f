"""Infers which services a task calls, from `depends_on`, its DNS lookups, and names and addresses in its errors.

A short name refers only to a service in the caller's stack or networks, since many unrelated stacks have a `db`.
"""

import re
from collections.abc import Iterable

from swarmlet.features.diagnosis.core.cases import PROBE_SOURCE, REPEATS_MIN, DiagnosticClue, TaskUnderDiagnosis
from swarmlet.features.diagnosis.core.facts import ServiceFacts
from swarmlet.features.diagnosis.core.hypotheses import RootCause
from swarmlet.features.diagnosis.core.phrases import classify_log_lines
from swarmlet.model.evidence import RECENT_WORK_S, DnsLookup, RefusalReason, RefusedConnection

REFUSAL_AGE_MAX_S = 10.0
LOOPBACK_PREFIXES = ("127.", "[::1]")
LOOPBACK_ADVICE = "make the program listen on 0.0.0.0: only the container itself can reach its loopback address"
CALL_ERRORS = (RootCause.UNKNOWN_HOSTNAME, RootCause.DEPENDENCY_MISSING, RootCause.UPSTREAM_TIMEOUT)
_HOST = re.compile(r"[a-z0-9_][a-z0-9_.-]*")
_PORT = re.compile(r"(?:[a-z)]:|\.\d{1,3}:|port[ =])(\d{2,5})\b")
"""Matches the port in `host:5432`, `10.0.0.1:5432`, `port 5432` and `port=5432`."""


def find_called_services(case: TaskUnderDiagnosis) -> tuple[str, ...]:
    """Return the ids of the services that a task calls, observed calls before declared dependencies."""
    candidates = [refused.to for refused in case.run.refused]
    for lookup in case.run.lookups:
        # Servers also look up the names of their clients.
        service = case.facts.services.get(lookup.service)
        if service and case.service.id not in service.depends_on:
            candidates.append(service.id)
    for clue in find_call_errors(case):
        for service in find_mentioned_services(case, clue.text):
            candidates.append(service.id)
    candidates += case.service.depends_on

    unique_ids = dict.fromkeys(candidates)
    return tuple(id_ for id_ in unique_ids if id_ in case.facts.services and id_ != case.service.id)


def find_call_errors(case: TaskUnderDiagnosis) -> list[DiagnosticClue]:
    """Return the task's error messages that report a failed outgoing call.

    A probe's connection error is about the task itself, so it counts only if it names another service.
    """
    errors = []
    for cause in CALL_ERRORS:
        clue = case.clues.get(cause)
        if clue is None:
            continue
        is_about_task_itself = clue.source == PROBE_SOURCE and not find_mentioned_services(case, clue.text)
        if is_about_task_itself:
            continue
        errors.append(clue)
    return errors


def list_logged_causes(service: ServiceFacts) -> list[RootCause | None]:
    """Return the root cause that each log line of a service's running tasks suggests, or None for that line."""
    texts = []
    for task in service.tasks:
        # `task.now` is a snapshot of the task's current run, if its node supplied one.
        if live_snapshot := task.now:
            texts += [line.text for line in live_snapshot.lines]
    return classify_log_lines(texts)


def extract_hosts(text: str) -> list[str]:
    """Return every word in the text that could be a host name or an address."""
    return [host.rstrip(".").removesuffix(".swarmlet.internal") for host in _HOST.findall(text.lower())]


def extract_port(text: str) -> int | None:
    """Return the last port number mentioned in the text, if any."""
    # Cut off the request's Host header, which nginx appends to its errors and which may contain another port.
    ports = _PORT.findall(text.lower().partition(', host: "')[0])
    return int(ports[-1]) if ports else None


def find_mentioned_services(case: TaskUnderDiagnosis, text: str) -> list[ServiceFacts]:
    """Return the other services that the text mentions by name or address."""
    caller = case.service
    services = {}
    for host in extract_hosts(text):
        for service in case.facts.services_by_name.get(host, ()):
            if service.id == caller.id:
                continue
            # A name without a dot must be in the caller's stack or networks, since many stacks have a `db`.
            if "." in host or service.stack == caller.stack or share_network(caller, service):
                services[service.id] = service
    return list(services.values())


def find_suspected_callees(case: TaskUnderDiagnosis, clue: DiagnosticClue) -> tuple[str, ...]:
    """Return the ids of the services that an error message may refer to."""
    mentioned = find_mentioned_services(case, clue.text)
    if not mentioned:
        return find_called_services(case)
    return tuple(service.id for service in mentioned)


def share_network(one: ServiceFacts, other: ServiceFacts) -> bool:
    """Return whether two services have a network in common."""
    return not one.networks.keys().isdisjoint(other.networks)


def find_connection_error_clue(case: TaskUnderDiagnosis, *causes: RootCause) -> DiagnosticClue | None:
    """Return the task's first error message about a failed outgoing call that suggests one of `causes`."""
    for clue in find_call_errors(case):
        if clue.cause in causes:
            return clue
    return None


def find_refused_connection(case: TaskUnderDiagnosis, *reasons: RefusalReason) -> RefusedConnection | None:
    """Return the task's latest relevant outgoing connection that its node's proxy refused for one of `reasons`.

    For a failing task, any refusal in the last seconds of its run is relevant. For a ready task, these are:
    - Repeated refusals in the last seconds.
    - Repeated recent refusals by a port that is still closed.
    - Any refusal by a service that is still down. Such calls wait, and therefore repeat slowly.
    """
    candidates = []
    for refused in case.run.refused:
        if refused.reason not in reasons or refused.to == case.service.id:
            continue
        if _is_ongoing_refusal(case, refused):
            candidates.append(refused)
            continue
        # For a ready task, an older or single refusal also counts while the called service still cannot be reached.
        is_ready = not case.is_failing
        if is_ready and (_is_down(case, refused.to) or _is_refused_port_still_closed(case, refused)):
            candidates.append(refused)
    return max(candidates, key=lambda refused: refused.at, default=None)


def _is_ongoing_refusal(case: TaskUnderDiagnosis, refused: RefusedConnection) -> bool:
    """Return whether a connection was refused in the last seconds of the run: repeatedly, if the task is ready."""
    return case.run.at - refused.at <= REFUSAL_AGE_MAX_S and (case.is_failing or refused.count >= REPEATS_MIN)


def _is_refused_port_still_closed(case: TaskUnderDiagnosis, refused: RefusedConnection) -> bool:
    """Return whether connections were recently and repeatedly refused by a port that is still not served."""
    is_recent = case.run.at - refused.at <= RECENT_WORK_S
    return (
        is_recent
        and refused.count >= REPEATS_MIN
        and refused.reason is RefusalReason.UNREACHABLE
        and not is_serving_port(case, refused.to, refused.port)
    )


def find_listeners(case: TaskUnderDiagnosis, service: str) -> list[str]:
    """Return the addresses on which a service's tasks listen."""
    tasks = case.facts.services[service].tasks if service in case.facts.services else ()
    addresses: set[str] = set()
    for task in tasks:
        if live_snapshot := task.now:
            addresses.update(live_snapshot.listening_ports)
    return sorted(addresses)


def is_serving_port(case: TaskUnderDiagnosis, service: str, port: int) -> bool:
    """Return whether the service is ready and other tasks can reach its port, as far as is known."""
    if (facts := case.facts.services.get(service)) is None:
        return True  # nothing is known against it
    if not any(task.is_ready for task in facts.tasks):
        return False

    listening = find_listeners(case, service)
    if listening:
        return is_port_reachable(listening, port)

    # No listening socket was reported. That proves a closed port only if the node took a complete snapshot of a task
    # that has its own IP address.
    live_snapshots = [task.now for task in facts.tasks if task.status and task.status.address]
    # `missing` lists the data that the node could not collect.
    has_complete_snapshot = any(snapshot and not snapshot.missing for snapshot in live_snapshots)
    return not has_complete_snapshot  # without proof, the port is assumed to be served


def is_port_reachable(addresses: Iterable[str], port: int) -> bool:
    """Return whether one of a task's listening addresses accepts connections to the port from outside."""
    return any(address.endswith(f":{port}") and not address.startswith(LOOPBACK_PREFIXES) for address in addresses)


def _is_down(case: TaskUnderDiagnosis, callee: str) -> bool:
    """Return whether the called service has a reported problem and no ready task."""
    service = case.facts.services.get(callee)
    return service is not None and bool(service.problem) and not any(task.is_ready for task in service.tasks)


def find_failed_lookups(case: TaskUnderDiagnosis) -> list[DnsLookup]:
    """Return the task's failed DNS lookups, shortest name first, without the search domain variants."""
    lookups = [lookup for lookup in case.run.lookups if lookup.type == "A"]
    # A resolver also tries `db.SEARCH-DOMAIN` for `db`, so skip each name that extends another looked-up name.
    variant_prefixes = tuple(f"{lookup.name}." for lookup in lookups)
    failed = []
    for lookup in lookups:
        if lookup.outcome != "NOERROR" and not lookup.name.startswith(variant_prefixes):
            failed.append(lookup)
    return sorted(failed, key=lambda lookup: len(lookup.name))
