"""From facts to findings: one for each root cause, with the chain of services that suffer from it.

A *trouble* is one cause in one service or node. It follows from a callee's trouble where
- it is a failed call to that callee, or
- it is a bare symptom (a crash, a failing probe), or
- it only repeats the callee's words: clients print the errors of their servers.
A task with a cause of its own keeps it, however its callees are. What is over (a revision that was rolled back, a task
that was killed at its stop) explains nothing else.
"""

from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.evidence import printable
from swarmlet.monitoring.diagnosis import calls
from swarmlet.monitoring.diagnosis.cases import Symptom, TaskCase, case_of
from swarmlet.monitoring.diagnosis.circumstances import changes_of_service, circumstances, onset, rollback_command
from swarmlet.monitoring.diagnosis.facts import DiagnosisFacts, DiagnosisScope, ServiceFacts
from swarmlet.monitoring.diagnosis.hypotheses import Grounds, Hypothesis, RootCause
from swarmlet.monitoring.diagnosis.rules import explain_host, explain_service, explain_task

CHAIN_STEPS_MAX = 8


class CauseFinding(Struct, frozen=True):
    subject: str
    """The service or node in which the cause lies."""
    cause: RootCause
    summary: str
    """One line that quotes nothing of what containers printed."""
    verdict: str
    confidence: str
    since: float | None
    evidence: tuple[str, ...]
    chain: tuple[str, ...]
    """The cause first; empty where nobody else suffers."""
    affects: tuple[str, ...]
    advice: str
    command: str


class _Trouble(Struct, frozen=True, eq=False):
    owner: str
    """The service or node that has it."""
    hypothesis: Hypothesis
    cases: tuple[TaskCase, ...] = ()
    tasks: tuple[str, ...] = ()

    @property
    def subject(self) -> str:
        return self.hypothesis.lies_in or self.owner

    @property
    def is_over(self) -> bool:
        return bool(self.cases) and not any(case.task.is_wanted or case.service.is_job for case in self.cases)

    @property
    def rank(self) -> tuple[bool, bool, bool, int]:
        fails = not self.cases or self.cases[0].fails
        return not self.hypothesis.is_latent, fails, not self.is_over, self.hypothesis.score


def findings_of(facts: DiagnosisFacts) -> list[CauseFinding]:
    """The gravest first."""
    hosts = {name: found for name, host in facts.hosts.items() if (found := explain_host(host))}
    troubles = {id_: _troubles(facts, service, hosts) for id_, service in facts.services.items()}
    asked = [each for id_ in facts.scope.services for each in troubles[id_] if _is_asked(each, facts.scope)]
    asked += [_Trouble(name, hosts[name]) for name in facts.scope.hosts if name in hosts]
    by_root: dict[tuple[str, RootCause], list[list[_Trouble]]] = {}
    for trouble in sorted(asked, key=lambda each: each.rank, reverse=True):
        chain = _chain(trouble, troubles)
        by_root.setdefault((chain[0].subject, chain[0].hypothesis.cause), []).append(chain)
    return [_finding(facts, chains) for chains in by_root.values()]


def _is_asked(trouble: _Trouble, scope: DiagnosisScope) -> bool:
    return not trouble.hypothesis.is_latent and (scope.tasks is None or not set(scope.tasks).isdisjoint(trouble.tasks))


def _troubles(facts: DiagnosisFacts, service: ServiceFacts, hosts: dict[str, Hypothesis]) -> list[_Trouble]:
    found: list[_Trouble] = []
    by_cause: dict[RootCause, list[_Trouble]] = {}
    for task in service.tasks:
        host = hosts.get(task.node)
        if host and (host.cause is RootCause.NODE_DOWN or (host.cause is RootCause.ENGINE_DOWN and not task.is_ready)):
            if task.is_wanted:
                found.append(_Trouble(service.id, replace(host, lies_in=task.node), tasks=(task.id,)))
        elif (case := case_of(facts, service, task)) and (best := explain_task(case)):
            by_cause.setdefault(best.cause, []).append(_Trouble(service.id, best, (case,)))
    for alike in by_cause.values():
        alike.sort(key=lambda each: each.rank, reverse=True)
        cases = tuple(each.cases[0] for each in alike)
        found.append(replace(alike[0], cases=cases, tasks=tuple(case.task.id for case in cases)))
    if whole := explain_service(service):
        found.append(_Trouble(service.id, whole))
    if any(each.cases and each.cases[0].fails and each.hypothesis.score > Grounds.NONE for each in found):
        found = [each for each in found if not _is_unexamined(each)]
    return sorted(found, key=lambda each: each.rank, reverse=True)


def _is_unexamined(trouble: _Trouble) -> bool:
    """Only some tasks of a large service are examined. They speak for the others."""
    return trouble.hypothesis.score == Grounds.NONE and all(case.task.now is None for case in trouble.cases)


def _chain(last: _Trouble, troubles: dict[str, list[_Trouble]]) -> list[_Trouble]:
    """The root first."""
    chain = [last]
    while len(chain) < CHAIN_STEPS_MAX:
        behind = max(_explanations(chain[0], troubles), key=lambda each: each.rank, default=None)
        if behind is None:
            break
        if behind in chain:  # a circle: all of its members name the same root
            root = max(chain[: chain.index(behind) + 1], key=lambda each: (each.rank, each.owner))
            return chain[chain.index(root) :]
        chain.insert(0, behind)
    return chain


def _explanations(trouble: _Trouble, troubles: dict[str, list[_Trouble]]) -> Iterator[_Trouble]:
    own = trouble.hypothesis
    is_bare = own.score < Grounds.CIRCUMSTANTIAL
    for callee in own.callees or (calls.callees(trouble.cases[0]) if trouble.cases else ()):
        for other in troubles.get(callee, ()):
            theirs = other.hypothesis
            if other.is_over or (theirs.cause in (RootCause.UNKNOWN, RootCause.PORT_CLASH) and not other.cases):
                continue
            if theirs.cause is RootCause.NO_TASKS and not own.callees and not _was_called(trouble, callee):
                continue  # an init service has no tasks either
            if own.callees or is_bare or (theirs.cause is own.cause and own.quote and own.score <= Grounds.SAID):
                yield other


def _was_called(trouble: _Trouble, callee: str) -> bool:
    return any(each.service == callee for case in trouble.cases for each in case.run.lookups)


def _finding(facts: DiagnosisFacts, chains: list[list[_Trouble]]) -> CauseFinding:
    longest = max(chains, key=len)
    root, found = longest[0], longest[0].hypothesis
    members = {each.owner: each for chain in (*chains, longest) for each in chain}
    is_undone = root.is_over and root.cases[0].fails and root.cases[0].service.failure
    summary = f"{root.subject}{' was rolled back: its new revision' if is_undone and not found.lies_in else ''}"
    summary += f" {found.summary}"
    evidence = [*found.evidence, *(circumstances(root.cases, found.cause) if root.cases else ())]
    if not root.cases and root.subject in facts.services:
        evidence += changes_of_service(facts.services[root.subject], found.cause, facts.at)
    if root.cases and root.owner != root.subject:
        evidence = [f"{root.owner}: {line}" for line in evidence]
    victims = [each for each in members.values() if each.owner != root.owner and each.hypothesis != found]
    evidence += [f"{each.owner}: {line}" for each in victims[:CHAIN_STEPS_MAX] for line in each.hypothesis.evidence[:2]]
    steps = [_effect(each) for each in longest if each.owner != root.subject]
    return CauseFinding(
        subject=_line(root.subject),
        cause=found.cause,
        summary=_line(summary),
        verdict=_line(f"{summary}: {found.quote}" if found.quote else summary),
        confidence=found.confidence,
        since=onset(root.cases),
        evidence=tuple(map(_line, evidence)),
        chain=tuple(map(_line, (summary, *steps))) if steps else (),
        affects=tuple(sorted(members.keys() & facts.services.keys())),
        advice=found.advice,
        command=(rollback_command(root.cases[0]) if _is_own_fault(root) else "") or found.command,
    )


def _is_own_fault(root: _Trouble) -> bool:
    is_waiting = root.hypothesis.cause is RootCause.SLOW_START
    return bool(root.cases) and root.cases[0].fails and root.owner == root.subject and not is_waiting


def _effect(trouble: _Trouble) -> str:
    own, case = trouble.hypothesis, trouble.cases[0] if trouble.cases else None
    if case is None:
        return f"{trouble.owner} {'has a task there' if own.lies_in else own.summary}"
    effects = [own.summary] if own.callees and not own.lies_in else []
    if case.fails:
        ends = "exits" if case.symptom is Symptom.DIES else "is not ready"
        effects.append("fails its probe" if case.failed_probe else ends)
    return f"{trouble.owner} {' and '.join(effects) or 'reports errors'}"


def _line(text: str) -> str:
    """Much of it comes from other nodes."""
    return " ".join(printable(text).split())
