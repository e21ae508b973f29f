"""Whom a task calls: by `depends_on`, by the names that it asked for, and by the names and addresses in its errors.

A short name means a service of the caller's own stack or networks. Many stacks have a `db`, and those are strangers.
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
    """Those that it was seen to call first."""
    run = case.run
    seen = (*(each.to for each in run.refused), *(each.service for each in run.lookups), *case.service.depends_on)
    return tuple(each for each in dict.fromkeys(seen) if each in case.facts.services and each != case.service.id)


def hosts_in(text: str) -> list[str]:
    """Every word that could be a name or an address."""
    return [word.rstrip(".").removesuffix(".swarmlet.internal") for word in _HOST.findall(text.lower())]


def port_in(text: str) -> int | None:
    ports = _PORT.findall(text.lower())
    return int(ports[-1]) if ports else None


def named_in(case: TaskCase, text: str) -> list[ServiceFacts]:
    caller = case.service
    found = {
        each.id: each
        for word in hosts_in(text)
        for each in case.facts.by_name.get(word, ())
        if each.id != caller.id and ("." in word or each.stack == caller.stack or share_network(caller, each))
    }
    return list(found.values())


def meant_by(case: TaskCase, clue: Clue) -> tuple[str, ...]:
    """The services that an error may be about."""
    return tuple(each.id for each in named_in(case, clue.text)) or callees(case)


def share_network(one: ServiceFacts, other: ServiceFacts) -> bool:
    return not one.networks.keys().isdisjoint(other.networks)


def failed_call(case: TaskCase, *causes: RootCause) -> Clue | None:
    """A probe that can't reach the task itself tells of no call."""
    found = (case.clues[cause] for cause in causes if cause in case.clues)
    return next((clue for clue in found if clue.source != BY_PROBE or named_in(case, clue.text)), None)


def refusal(case: TaskCase, *reasons: RefusalReason) -> RefusedCall | None:
    """The latest one, if it is recent. A task that serves must have met it several times.

    Once is enough while none of the callee's tasks is ready: such a call waits, so it repeats slowly.
    """
    found = (
        each
        for each in case.run.refused
        if each.reason in reasons
        and each.to != case.service.id
        and (_is_current(case, each) or (not case.fails and _is_down(case, each.to)))
    )
    return max(found, key=lambda each: each.at, default=None)


def _is_current(case: TaskCase, refused: RefusedCall) -> bool:
    return case.run.at - refused.at <= STILL_REFUSED_S and (case.fails or refused.count >= REPEATS_MIN)


def _is_down(case: TaskCase, callee: str) -> bool:
    service = case.facts.services.get(callee)
    return service is not None and bool(service.problem) and not any(task.is_ready for task in service.tasks)


def unresolved(case: TaskCase) -> list[NameLookup]:
    """Shortest first. Resolvers also try a name with each search domain: those are left out."""
    asked = [each for each in case.run.lookups if each.type == "A"]
    longer = tuple(f"{each.name}." for each in asked)
    failed = (each for each in asked if each.outcome != "NOERROR" and not each.name.startswith(longer))
    return sorted(failed, key=lambda each: len(each.name))
