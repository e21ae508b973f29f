"""Infers which services a task calls, from `depends_on`, its DNS lookups, and names and addresses in its errors.

A short name refers only to a service in the caller's stack or networks, since many unrelated stacks have a `db`.
"""

import re

from swarmlet.model.evidence import NameLookup, RefusalReason, RefusedCall
from swarmlet.monitoring.diagnosis.cases import BY_PROBE, REPEATS_MIN, Clue, TaskCase
from swarmlet.monitoring.diagnosis.facts import ServiceFacts
from swarmlet.monitoring.diagnosis.hypotheses import RootCause

STILL_REFUSED_S = 10.0
_HOST = re.compile(r"[a-z0-9_][a-z0-9_.-]*")
_PORT = re.compile(r"(?:[a-z)]:|\.\d{1,3}:|port[ =])(\d{2,5})\b")


def callees(case: TaskCase) -> tuple[str, ...]:
    """Return the ids of the services that a task calls, observed calls before declared dependencies."""
    run = case.run
    seen = (
        *(refused.to for refused in run.refused),
        *(lookup.service for lookup in run.lookups),
        *case.service.depends_on,
    )
    return tuple(
        service_id
        for service_id in dict.fromkeys(seen)
        if service_id in case.facts.services and service_id != case.service.id
    )


def hosts_in(text: str) -> list[str]:
    """Return every word in the text that could be a host name or an address."""
    return [word.rstrip(".").removesuffix(".swarmlet.internal") for word in _HOST.findall(text.lower())]


def port_in(text: str) -> int | None:
    """Return the last port number mentioned in the text, if any."""
    ports = _PORT.findall(text.lower())
    return int(ports[-1]) if ports else None


def named_in(case: TaskCase, text: str) -> list[ServiceFacts]:
    """Return the other services that the text mentions by name or address."""
    caller = case.service
    services = {
        service.id: service
        for word in hosts_in(text)
        for service in case.facts.by_name.get(word, ())
        if service.id != caller.id and ("." in word or service.stack == caller.stack or share_network(caller, service))
    }
    return list(services.values())


def meant_by(case: TaskCase, clue: Clue) -> tuple[str, ...]:
    """Return the ids of the services that an error message may refer to."""
    return tuple(service.id for service in named_in(case, clue.text)) or callees(case)


def share_network(one: ServiceFacts, other: ServiceFacts) -> bool:
    """Return whether two services have a network in common."""
    return not one.networks.keys().isdisjoint(other.networks)


def failed_call(case: TaskCase, *causes: RootCause) -> Clue | None:
    """Return the first clue of a failed outgoing call. A probe that cannot reach the task itself does not count."""
    clues = (case.clues[cause] for cause in causes if cause in case.clues)
    return next((clue for clue in clues if clue.source != BY_PROBE or named_in(case, clue.text)), None)


def refusal(case: TaskCase, *reasons: RefusalReason) -> RefusedCall | None:
    """Return the latest recent connection that was refused for one of these reasons.

    A ready task must have been refused several times. Once is enough while the callee has no ready task, since such
    calls wait and so repeat slowly.
    """
    candidates = (
        refused
        for refused in case.run.refused
        if refused.reason in reasons
        and refused.to != case.service.id
        and (_is_current(case, refused) or (not case.fails and _is_down(case, refused.to)))
    )
    return max(candidates, key=lambda refused: refused.at, default=None)


def _is_current(case: TaskCase, refused: RefusedCall) -> bool:
    return case.run.at - refused.at <= STILL_REFUSED_S and (case.fails or refused.count >= REPEATS_MIN)


def _is_down(case: TaskCase, callee: str) -> bool:
    service = case.facts.services.get(callee)
    return service is not None and bool(service.problem) and not any(task.is_ready for task in service.tasks)


def unresolved(case: TaskCase) -> list[NameLookup]:
    """Return the task's failed DNS lookups, shortest name first, without the search domain variants."""
    lookups = [lookup for lookup in case.run.lookups if lookup.type == "A"]
    longer = tuple(f"{lookup.name}." for lookup in lookups)
    failed = (lookup for lookup in lookups if lookup.outcome != "NOERROR" and not lookup.name.startswith(longer))
    return sorted(failed, key=lambda lookup: len(lookup.name))
