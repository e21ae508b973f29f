"""Turns facts into findings: one per root cause, with the chain of affected services.

A *problem* is one cause in one service or node. It is attributed to a callee's problem if
- it is a failed call to that callee, or
- it is a bare symptom (a crash, a failing probe), or
- it only repeats the callee's message, since clients print their servers' errors.

A task with a cause of its own keeps it, whatever the state of its callees. A past problem (a rolled back revision, a
task killed while stopping) explains nothing else.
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
    """A diagnosed root cause, with its evidence, affected services and advice."""

    subject: str
    """The service or node in which the cause lies."""
    cause: RootCause
    summary: str
    """One line that quotes no container output."""
    verdict: str
    confidence: str
    since: float | None
    evidence: tuple[str, ...]
    chain: tuple[str, ...]
    """The causal chain, root first. Empty if no other service is affected."""
    affects: tuple[str, ...]
    advice: str
    command: str


class _Trouble(Struct, frozen=True, eq=False):
    """One diagnosed problem of one service or node."""

    owner: str
    """The service or node that shows the problem."""
    hypothesis: Hypothesis
    cases: tuple[TaskCase, ...] = ()
    tasks: tuple[str, ...] = ()

    @property
    def subject(self) -> str:
        """The service or node in which the cause lies."""
        return self.hypothesis.lies_in or self.owner

    @property
    def is_over(self) -> bool:
        """Whether the problem only affects tasks that are no longer desired."""
        return bool(self.cases) and not any(case.task.is_wanted or case.service.is_job for case in self.cases)

    @property
    def rank(self) -> tuple[bool, bool, bool, int]:
        """A sort key that is higher for more severe problems."""
        fails = not self.cases or self.cases[0].fails
        return not self.hypothesis.is_latent, fails, not self.is_over, self.hypothesis.score


def findings_of(facts: DiagnosisFacts) -> list[CauseFinding]:
    """Diagnose the services and nodes in scope and return their root causes, most severe first."""
    hosts = {name: hypothesis for name, host in facts.hosts.items() if (hypothesis := explain_host(host))}
    problems = {id_: _troubles(facts, service, hosts) for id_, service in facts.services.items()}
    in_scope = [problem for id_ in facts.scope.services for problem in problems[id_] if _is_asked(problem, facts.scope)]
    in_scope += [_Trouble(name, hosts[name]) for name in facts.scope.hosts if name in hosts]
    by_root: dict[tuple[str, RootCause], list[list[_Trouble]]] = {}
    for problem in sorted(in_scope, key=lambda problem: problem.rank, reverse=True):
        chain = _chain(problem, problems)
        by_root.setdefault((chain[0].subject, chain[0].hypothesis.cause), []).append(chain)
    return [_finding(facts, chains) for chains in by_root.values()]


def _is_asked(problem: _Trouble, scope: DiagnosisScope) -> bool:
    return not problem.hypothesis.is_latent and (scope.tasks is None or not set(scope.tasks).isdisjoint(problem.tasks))


def _troubles(facts: DiagnosisFacts, service: ServiceFacts, hosts: dict[str, Hypothesis]) -> list[_Trouble]:
    problems: list[_Trouble] = []
    by_cause: dict[RootCause, list[_Trouble]] = {}
    for task in service.tasks:
        host = hosts.get(task.node)
        if host and (host.cause is RootCause.NODE_DOWN or (host.cause is RootCause.ENGINE_DOWN and not task.is_ready)):
            if task.is_wanted:
                problems.append(_Trouble(service.id, replace(host, lies_in=task.node), tasks=(task.id,)))
        elif (case := case_of(facts, service, task)) and (best := explain_task(case)):
            by_cause.setdefault(best.cause, []).append(_Trouble(service.id, best, (case,)))
    for alike in by_cause.values():
        alike.sort(key=lambda problem: problem.rank, reverse=True)
        cases = tuple(problem.cases[0] for problem in alike)
        problems.append(replace(alike[0], cases=cases, tasks=tuple(case.task.id for case in cases)))
    if whole := explain_service(service):
        problems.append(_Trouble(service.id, whole))
    if any(
        problem.cases and problem.cases[0].fails and problem.hypothesis.score > Grounds.NONE for problem in problems
    ):
        problems = [problem for problem in problems if not _is_unexamined(problem)]
    return sorted(problems, key=lambda problem: problem.rank, reverse=True)


def _is_unexamined(problem: _Trouble) -> bool:
    """Return whether the tasks were not sampled. In a large service, the examined tasks represent the others."""
    return problem.hypothesis.score == Grounds.NONE and all(case.task.now is None for case in problem.cases)


def _chain(last: _Trouble, problems: dict[str, list[_Trouble]]) -> list[_Trouble]:
    """Follow a problem to its root cause and return the chain, root first."""
    chain = [last]
    while len(chain) < CHAIN_STEPS_MAX:
        cause = max(_explanations(chain[0], problems), key=lambda problem: problem.rank, default=None)
        if cause is None:
            break
        if cause in chain:  # a cycle: all members must get the same root
            root = max(chain[: chain.index(cause) + 1], key=lambda problem: (problem.rank, problem.owner))
            return chain[chain.index(root) :]
        chain.insert(0, cause)
    return chain


def _explanations(problem: _Trouble, problems: dict[str, list[_Trouble]]) -> Iterator[_Trouble]:
    own = problem.hypothesis
    is_bare = own.score < Grounds.CIRCUMSTANTIAL
    for callee in own.callees or (calls.callees(problem.cases[0]) if problem.cases else ()):
        for other in problems.get(callee, ()):
            theirs = other.hypothesis
            if other.is_over or (theirs.cause in (RootCause.UNKNOWN, RootCause.PORT_CLASH) and not other.cases):
                continue
            if theirs.cause is RootCause.NO_TASKS and not own.callees and not _was_called(problem, callee):
                continue  # an init service has no tasks either
            if own.callees or is_bare or (theirs.cause is own.cause and own.quote and own.score <= Grounds.SAID):
                yield other


def _was_called(problem: _Trouble, callee: str) -> bool:
    return any(lookup.service == callee for case in problem.cases for lookup in case.run.lookups)


def _finding(facts: DiagnosisFacts, chains: list[list[_Trouble]]) -> CauseFinding:
    longest = max(chains, key=len)
    root, hypothesis = longest[0], longest[0].hypothesis
    members = {problem.owner: problem for chain in (*chains, longest) for problem in chain}
    is_undone = root.is_over and root.cases[0].fails and root.cases[0].service.failure
    summary = f"{root.subject}{' was rolled back: its new revision' if is_undone and not hypothesis.lies_in else ''}"
    summary += f" {hypothesis.summary}"
    evidence = [*hypothesis.evidence, *(circumstances(root.cases, hypothesis.cause) if root.cases else ())]
    if not root.cases and root.subject in facts.services:
        evidence += changes_of_service(facts.services[root.subject], hypothesis.cause, facts.at)
    if root.cases and root.owner != root.subject:
        evidence = [f"{root.owner}: {line}" for line in evidence]
    victims = [
        problem for problem in members.values() if problem.owner != root.owner and problem.hypothesis != hypothesis
    ]
    evidence += [
        f"{problem.owner}: {line}" for problem in victims[:CHAIN_STEPS_MAX] for line in problem.hypothesis.evidence[:2]
    ]
    steps = [_effect(problem) for problem in longest if problem.owner != root.subject]
    return CauseFinding(
        subject=_line(root.subject),
        cause=hypothesis.cause,
        summary=_line(summary),
        verdict=_line(f"{summary}: {hypothesis.quote}" if hypothesis.quote else summary),
        confidence=hypothesis.confidence,
        since=onset(root.cases),
        evidence=tuple(map(_line, evidence)),
        chain=tuple(map(_line, (summary, *steps))) if steps else (),
        affects=tuple(sorted(members.keys() & facts.services.keys())),
        advice=hypothesis.advice,
        command=(rollback_command(root.cases[0]) if _is_own_fault(root) else "") or hypothesis.command,
    )


def _is_own_fault(root: _Trouble) -> bool:
    is_waiting = root.hypothesis.cause is RootCause.SLOW_START
    return bool(root.cases) and root.cases[0].fails and root.owner == root.subject and not is_waiting


def _effect(problem: _Trouble) -> str:
    own, case = problem.hypothesis, problem.cases[0] if problem.cases else None
    if case is None:
        return f"{problem.owner} {'has a task there' if own.lies_in else own.summary}"
    effects = [own.summary] if own.callees and not own.lies_in else []
    if case.fails:
        ends = "exits" if case.symptom is Symptom.DIES else "is not ready"
        effects.append("fails its probe" if case.failed_probe else ends)
    return f"{problem.owner} {' and '.join(effects) or 'reports errors'}"


def _line(text: str) -> str:
    """Reduce untrusted text from other nodes to one printable line."""
    return " ".join(printable(text).split())
