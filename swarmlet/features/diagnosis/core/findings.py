"""Turns facts into findings: one per root cause, with the chain of affected services.

A *problem* is one cause in one service or node. It is attributed to a callee's problem if
- it is a failed call to that callee, or
- it is a bare symptom (a crash, a failing probe), or
- it only repeats the callee's message, since clients print their servers' errors.

A task with a cause of its own keeps it, whatever the state of its callees. A rolled back revision explains nothing
else, and ranks below all that is failing now. A service whose requests fail always has a problem.
"""

from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.features.diagnosis.core import calls, circumstances, timeline
from swarmlet.features.diagnosis.core.cases import TaskSymptom, TaskUnderDiagnosis, build_task_case
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, DiagnosisScope, ServiceFacts
from swarmlet.features.diagnosis.core.hypotheses import UNEXPLAINED, EvidenceStrength, Hypothesis, RootCause
from swarmlet.features.diagnosis.core.output import group_lines, quote
from swarmlet.features.diagnosis.core.requests import describe_traffic_failures
from swarmlet.features.diagnosis.core.rules import diagnose_host, diagnose_service, diagnose_task
from swarmlet.features.diagnosis.core.rules.network import describe_lookup, describe_refusal
from swarmlet.features.diagnosis.core.rules.resources import describe_cpu_throttling, describe_unconfirmed_claims
from swarmlet.features.diagnosis.core.rules.serving import FailingRequestsRule
from swarmlet.features.diagnosis.core.rules.volumes import BLOCKING_CAUSES
from swarmlet.model.evidence import strip_terminal_escapes

CHAIN_STEPS_MAX = 8
DETAILED_MAX = 3
"""The number of findings that include the output of other services."""


class RootCauseFinding(Struct, frozen=True):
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


class _Problem(Struct, frozen=True, eq=False):
    """One diagnosed problem of one service or node."""

    owner: str
    """The service or node that shows the problem."""
    hypothesis: Hypothesis
    cases: tuple[TaskUnderDiagnosis, ...] = ()
    tasks: tuple[str, ...] = ()

    @property
    def subject(self) -> str:
        """The service or node that causes the diagnosed problem."""
        return self.hypothesis.origin or self.owner

    @property
    def is_over(self) -> bool:
        """Whether the problem only affects tasks that are no longer desired."""
        return bool(self.cases) and not any(case.task.is_desired or case.service.is_job for case in self.cases)

    @property
    def rank(self) -> tuple[bool, bool, bool, int]:
        """A sort key that is higher for a problem that better explains what is failing now."""
        fails = not self.cases or self.cases[0].is_failing or bool(self.cases[0].failed_requests)
        return not self.hypothesis.is_latent, not self.is_over, fails, self.hypothesis.score


def find_root_causes(facts: DiagnosisFacts) -> list[RootCauseFinding]:
    """Diagnose the services and nodes in scope and return their root causes, most severe first."""
    host_faults = {}
    for name, host in facts.hosts.items():
        if hypothesis := diagnose_host(host):
            host_faults[name] = hypothesis
    problems = {id_: _service_problems(facts, service, host_faults) for id_, service in facts.services.items()}

    # A node's fault leads only through a service that it makes fail.
    node_problems = [_Problem(name, host_faults[name]) for name in facts.scope.hosts if name in host_faults]
    in_scope = _sort_by_rank(_select_problems_in_scope(facts, problems)) + _sort_by_rank(node_problems)

    # Problems with the same root make one finding. Those that are over come last.
    chains_by_root: dict[tuple[str, RootCause], list[list[_Problem]]] = {}
    for problem in sorted(in_scope, key=lambda problem: problem.is_over):
        chain = _causal_chain(problem, problems)
        root = chain[0]
        chains_by_root.setdefault((root.subject, root.hypothesis.cause), []).append(chain)

    findings = []
    for position, chains in enumerate(chains_by_root.values()):
        findings.append(_build_finding(facts, chains, with_peers=position < DETAILED_MAX))
    return findings


def _sort_by_rank(problems: list[_Problem]) -> list[_Problem]:
    return sorted(problems, key=lambda problem: problem.rank, reverse=True)


def _select_problems_in_scope(facts: DiagnosisFacts, problems: dict[str, list[_Problem]]) -> list[_Problem]:
    scope = facts.scope
    selected = []
    for service_id in scope.services:
        selected += [problem for problem in problems[service_id] if _is_in_scope(problem, scope)]

    # A service whose requests fail always has a problem.
    explained_services = {problem.owner for problem in selected if not problem.is_over}
    for service_id in scope.services:
        service = facts.services[service_id]
        if describe_traffic_failures(facts, service) and service_id not in explained_services:
            selected.append(_unexplained_requests(service, problems[service_id]))

    # Only the caller's node records a refused call, so callers outside the scope count too.
    if scope.tasks is None:
        quiet_services = set(scope.services) - {problem.owner for problem in selected}
        for service_id in sorted(problems.keys() - set(scope.services)):
            selected += [problem for problem in problems[service_id] if _is_refused_by(problem, quiet_services)]
    return selected


def _is_in_scope(problem: _Problem, scope: DiagnosisScope) -> bool:
    if problem.hypothesis.is_latent:
        return False
    return scope.tasks is None or not set(scope.tasks).isdisjoint(problem.tasks)


def _is_refused_by(problem: _Problem, services: set[str]) -> bool:
    if problem.is_over or problem.hypothesis.is_latent:
        return False
    for case in problem.cases:
        for refused in case.run.refused:
            if refused.to in services and refused.to in problem.hypothesis.callees:
                return True
    return False


def _unexplained_requests(service: ServiceFacts, problems: list[_Problem]) -> _Problem:
    """Return the problem of a service whose requests fail although no task in scope shows a fault."""
    for problem in problems:
        if not problem.is_over:
            return replace(problem, hypothesis=replace(problem.hypothesis, is_latent=False))

    rule = FailingRequestsRule
    fallback = Hypothesis(rule.cause, EvidenceStrength.NONE, rule.summary, (), rule.advice, f"swarmlet ps {service.id}")
    return _Problem(service.id, fallback)


def _service_problems(facts: DiagnosisFacts, service: ServiceFacts, hosts: dict[str, Hypothesis]) -> list[_Problem]:
    # Diagnose each task, unless its node's fault already explains it.
    problems: list[_Problem] = []
    by_cause: dict[RootCause, list[_Problem]] = {}
    for task in service.tasks:
        host = hosts.get(task.node)
        if host and (host.cause is RootCause.NODE_DOWN or (host.cause is RootCause.ENGINE_DOWN and not task.is_ready)):
            if task.is_desired:
                problems.append(_Problem(service.id, replace(host, origin=task.node), tasks=(task.id,)))
            continue
        case = build_task_case(facts, service, task)
        hypothesis = diagnose_task(case) if case else None
        if case and hypothesis:
            by_cause.setdefault(hypothesis.cause, []).append(_Problem(service.id, hypothesis, (case,)))
    problems += _merge_task_problems(by_cause)

    if service_fault := diagnose_service(service):
        if service_fault.cause in BLOCKING_CAUSES:  # it explains why tasks do not start
            problems = [problem for problem in problems if not _is_failed_start(problem)]
        problems.append(_Problem(service.id, service_fault))

    if any(map(_is_diagnosed_failure, problems)):
        problems = [problem for problem in problems if not _is_unexamined(problem)]
    return _sort_by_rank(problems)


def _merge_task_problems(by_cause: dict[RootCause, list[_Problem]]) -> list[_Problem]:
    """Return one problem for each cause, with the hypothesis of the task that shows it best."""
    specific_problems = []
    for cause, task_problems in by_cause.items():
        if cause is not RootCause.FAILING_REQUESTS:
            specific_problems += task_problems
    has_specific_cause = any(not problem.is_over and not problem.hypothesis.is_latent for problem in specific_problems)

    merged = []
    for cause, task_problems in by_cause.items():
        if cause is RootCause.FAILING_REQUESTS and has_specific_cause:
            continue  # the ingress counts by service, so healthy replicas show it too
        ranked = _sort_by_rank(task_problems)
        cases = tuple(problem.cases[0] for problem in ranked)
        task_ids = tuple(case.task.id for case in cases)
        merged.append(replace(ranked[0], cases=cases, tasks=task_ids))
    return merged


def _is_failed_start(problem: _Problem) -> bool:
    return bool(problem.cases) and problem.cases[0].symptom >= TaskSymptom.NOT_STARTED


def _is_diagnosed_failure(problem: _Problem) -> bool:
    return bool(problem.cases) and problem.cases[0].is_failing and problem.hypothesis.score > EvidenceStrength.NONE


def _is_unexamined(problem: _Problem) -> bool:
    """Return whether the tasks were not sampled. In a large service, the examined tasks represent the others."""
    return problem.hypothesis.score == EvidenceStrength.NONE and all(case.task.now is None for case in problem.cases)


def _causal_chain(last: _Problem, problems: dict[str, list[_Problem]]) -> list[_Problem]:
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


def _explanations(problem: _Problem, problems: dict[str, list[_Problem]]) -> Iterator[_Problem]:
    own = problem.hypothesis
    is_bare_symptom = own.score < EvidenceStrength.CIRCUMSTANTIAL
    callees = own.callees
    if not callees and problem.cases:
        callees = calls.find_called_services(problem.cases[0])

    for callee in callees:
        for other in problems.get(callee, ()):
            theirs = other.hypothesis
            if other.is_over or (theirs.cause in (RootCause.UNKNOWN, RootCause.PORT_CONFLICT) and not other.cases):
                continue
            if theirs.cause is RootCause.NO_TASKS and not own.callees and not _was_called(problem, callee):
                continue  # an init service has no tasks either
            if theirs.cause in UNEXPLAINED and not _is_relayed(problem, other):
                continue
            # Clients print their servers' errors.
            repeats_message = theirs.cause is own.cause and own.quote and own.score <= EvidenceStrength.LOGGED
            if own.callees or is_bare_symptom or repeats_message:
                yield other


def _is_relayed(caller: _Problem, callee: _Problem) -> bool:
    """Return whether a caller only passes on a callee's errors. A database also logs its clients' mistakes."""
    is_passive = caller.hypothesis.cause is RootCause.FAILING_REQUESTS or any(map(calls.find_call_errors, caller.cases))
    return is_passive or any(case.failed_requests for case in callee.cases)


def _was_called(problem: _Problem, callee: str) -> bool:
    for case in problem.cases:
        for lookup in case.run.lookups:
            if lookup.service == callee:
                return True
    return False


def _build_finding(facts: DiagnosisFacts, chains: list[list[_Problem]], with_peers: bool) -> RootCauseFinding:
    longest_chain = max(chains, key=len)
    root = longest_chain[0]
    hypothesis = root.hypothesis

    # Each affected service or node is shown with one problem, preferably that in the longest chain.
    members = {}
    for chain in (*chains, longest_chain):
        for problem in chain:
            members[problem.owner] = problem

    is_rolled_back = root.is_over and root.cases[0].is_failing and root.cases[0].service.failure
    if is_rolled_back and not hypothesis.origin:
        summary = f"{root.subject} was rolled back: its new revision {hypothesis.summary}"
    else:
        summary = f"{root.subject} {hypothesis.summary}"

    evidence = _describe_root(facts, root)
    victims = [member for member in members.values() if member.owner != root.owner and member.hypothesis != hypothesis]
    for victim in victims[:CHAIN_STEPS_MAX]:
        evidence += _describe_victim(facts, victim)
    if root.cases and with_peers:
        evidence += timeline.describe_peers(root.cases[0])

    rollback = circumstances.suggest_rollback_command(root.cases[0]) if _is_own_fault(root) else ""
    headline = hypothesis.quote or _quote_lead_line(root)
    steps = [_describe_effect(problem) for problem in longest_chain if problem.owner != root.subject]
    return RootCauseFinding(
        subject=_sanitize_line(root.subject),
        cause=hypothesis.cause,
        summary=_sanitize_line(summary),
        verdict=_sanitize_line(f"{summary}: {headline}" if headline else summary),
        confidence=hypothesis.confidence,
        since=circumstances.first_failure_time(root.cases),
        evidence=tuple(map(_sanitize_line, _drop_repeated_quotes(evidence))),
        chain=tuple(map(_sanitize_line, (summary, *steps))) if steps else (),
        affects=tuple(sorted(members.keys() & facts.services.keys())),
        advice=hypothesis.advice,
        command=rollback or hypothesis.command,
    )


def _describe_root(facts: DiagnosisFacts, root: _Problem) -> list[str]:
    """Return the evidence for the root cause itself."""
    hypothesis = root.hypothesis
    lines = (*hypothesis.evidence, _describe_failed_requests(facts, root))
    evidence = [line for line in lines if line]
    if root.cases:
        evidence += _describe_case(root.cases[0], hypothesis)
        evidence += circumstances.describe_failure_context(root.cases)
        if root.owner != root.subject:
            return [f"{root.owner}: {line}" for line in evidence]
    elif root.subject in facts.services:
        evidence += circumstances.describe_service_changes(facts.services[root.subject], hypothesis.cause, facts.at)
    return evidence


def _describe_victim(facts: DiagnosisFacts, victim: _Problem) -> list[str]:
    """Return a few lines that show how the root cause affects another service."""
    lines = list(victim.hypothesis.evidence[:2])
    if not lines and victim.cases:
        ranked_lines = timeline.rank_own_lines(victim.cases[0])
        if ranked_lines:
            lines.append(ranked_lines[0].text)
    lines.append(_describe_failed_requests(facts, victim))
    return [f"{victim.owner}: {line}" for line in lines if line]


def _describe_case(case: TaskUnderDiagnosis, hypothesis: Hypothesis) -> Iterator[str]:
    """Yield a task's output and first exit. Without a cause, add the measurements that may lead to one."""
    yield from describe_unconfirmed_claims(case, hypothesis.cause)
    yield from timeline.describe_own_output(case)
    yield from timeline.describe_first_exit(case)
    if hypothesis.score < EvidenceStrength.CIRCUMSTANTIAL:
        yield from map(describe_lookup, calls.find_failed_lookups(case)[:1])
        yield from map(describe_refusal, case.run.refused[-1:])
        yield from filter(None, [describe_cpu_throttling(case.run.gauges)])


def _quote_lead_line(problem: _Problem) -> str:
    """Quote the line that best shows a failure, unless a measurement explains the failure without it."""
    hypothesis = problem.hypothesis
    if not problem.cases or (hypothesis.confidence in ("high", "medium") and hypothesis.cause is not RootCause.SIGNAL):
        return ""
    case = problem.cases[0]
    notable_groups = []
    for line in timeline.rank_own_lines(case):
        if line.group.severity and (line.is_near or case.is_failing):
            notable_groups.append(line.group)
    latest_groups = group_lines(case.run.lines) if case.is_failing else []

    has_exited = case.is_failing and case.run.end is not None
    for group in notable_groups:
        # A warning long before an exit says less than the last line.
        if not has_exited or group.severity > 1 or group in latest_groups[: timeline.LAST_LINES_MAX]:
            return quote(group.text)
    return quote(latest_groups[0].text) if latest_groups else ""


def _drop_repeated_quotes(evidence: list[str]) -> list[str]:
    first: dict[str, str] = {}
    for line in evidence:
        first.setdefault(line.partition("«")[2] or line, line)
    return list(first.values())


def _describe_failed_requests(facts: DiagnosisFacts, problem: _Problem) -> str:
    service = facts.services.get(problem.owner)
    measured = describe_traffic_failures(facts, service) if service and not problem.is_over else ""
    return measured or (problem.cases[0].failed_requests if problem.cases else "")


def _is_own_fault(root: _Problem) -> bool:
    is_waiting = root.hypothesis.cause is RootCause.SLOW_START
    return bool(root.cases) and root.cases[0].is_failing and root.owner == root.subject and not is_waiting


def _describe_effect(problem: _Problem) -> str:
    own = problem.hypothesis
    case = problem.cases[0] if problem.cases else None
    if case is None:
        return f"{problem.owner} {'has a task there' if own.origin else own.summary}"
    effects = [own.summary] if own.callees and not own.origin else []
    if case.is_failing:
        ends = "exits" if case.symptom is TaskSymptom.CRASHES else "is not ready"
        effects.append("fails its probe" if case.failed_probe else ends)
    elif case.failed_requests:
        effects.append(FailingRequestsRule.summary)
    return f"{problem.owner} {' and '.join(effects) or 'reports errors'}"


def _sanitize_line(text: str) -> str:
    """Reduce untrusted text from other nodes to one printable line."""
    return " ".join(strip_terminal_escapes(text).split())
