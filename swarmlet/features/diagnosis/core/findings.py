"""Turns facts into findings: one per root cause, with the chain of affected services.

A *problem* is one cause in one service or node. It is attributed to a callee's problem if
- it is a failed call to that callee, or
- it is a bare symptom (a crash, a failing probe), or
- it only repeats the callee's message, since clients print their servers' errors.

A bare symptom may also be followed to a callee that shows no problem by itself (see `sources`).
A task with a cause of its own keeps it, whatever the state of its callees. A rolled back revision explains nothing
else, and ranks below all that is failing now. A service whose requests fail always has a problem.
"""

from collections.abc import Iterator

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.features.diagnosis.core import calls, circumstances, sources, timeline
from swarmlet.features.diagnosis.core.cases import TaskSymptom, TaskUnderDiagnosis, build_task_case
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, DiagnosisScope, ServiceFacts
from swarmlet.features.diagnosis.core.hypotheses import (
    SYMPTOMS,
    UNEXPLAINED_ERRORS,
    EvidenceStrength,
    Hypothesis,
    RootCause,
)
from swarmlet.features.diagnosis.core.output import (
    EXIT_ANNOUNCEMENT,
    QUOTE_CHARS_MAX,
    SEVERITY_ERROR,
    SEVERITY_WARNING,
    group_lines,
    quote,
)
from swarmlet.features.diagnosis.core.requests import describe_traffic_failures
from swarmlet.features.diagnosis.core.rules import diagnose_host, diagnose_limits, diagnose_service, diagnose_task
from swarmlet.features.diagnosis.core.rules.network import describe_lookup, describe_refusal
from swarmlet.features.diagnosis.core.rules.resources import describe_cpu_throttling, describe_unconfirmed_claims
from swarmlet.features.diagnosis.core.rules.serving import ApplicationErrorRule, FailingRequestsRule
from swarmlet.features.diagnosis.core.rules.volumes import BLOCKING_CAUSES
from swarmlet.model.evidence import TEXT_CHARS_MAX, strip_terminal_escapes

CHAIN_STEPS_MAX = 8
AFFECTED_SERVICE_LINES_MAX = 2
FINDINGS_WITH_PEER_LOGS_MAX = 3
"""Only this many findings also quote the logs of the failing service's dependencies and callers."""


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
    """The examined tasks that show the problem, the clearest first. Empty for a problem of a whole service or node."""
    tasks: tuple[str, ...] = ()
    """The ids of the affected tasks."""

    @property
    def subject(self) -> str:
        """The service or node that causes the diagnosed problem."""
        return self.hypothesis.origin or self.owner

    @property
    def is_past(self) -> bool:
        """Whether the problem affects only tasks that have been replaced or stopped, as after a rollback."""
        return bool(self.cases) and not any(case.task.is_desired or case.service.is_job for case in self.cases)

    @property
    def rank(self) -> tuple[bool, bool, bool, int, int]:
        """A sort key that is higher for a problem that better explains what is failing now."""
        # A problem without examined tasks concerns a whole service or node, and always counts as failing now.
        is_failing_now = not self.cases or self.cases[0].is_failing or bool(self.cases[0].failed_requests)
        symptom = self.cases[0].symptom if self.cases else TaskSymptom.NONE
        return not self.hypothesis.is_latent, not self.is_past, is_failing_now, self.hypothesis.score, symptom


def find_root_causes(facts: DiagnosisFacts) -> list[RootCauseFinding]:
    """Diagnose the services and nodes in scope and return their root causes, most severe first."""
    host_faults = {}
    for name, host in facts.hosts.items():
        if hypothesis := diagnose_host(host):
            host_faults[name] = hypothesis
    problems = {id_: _find_service_problems(facts, service, host_faults) for id_, service in facts.services.items()}

    # Service problems come before node problems, so that a node's fault ranks high only if it makes a service fail.
    node_problems = [_Problem(name, host_faults[name]) for name in facts.scope.hosts if name in host_faults]
    in_scope = _sort_by_rank(_select_problems_in_scope(facts, problems)) + _sort_by_rank(node_problems)

    # Trace each problem to its root cause. Problems with the same root form one finding, and past problems come last.
    chains_by_root: dict[tuple[str, RootCause], list[list[_Problem]]] = {}
    for problem in sorted(in_scope, key=lambda problem: problem.is_past):
        chain = _causal_chain(problem, problems)
        root = chain[0]
        chains_by_root.setdefault((root.subject, root.hypothesis.cause), []).append(chain)

    findings = []
    for position, chains in enumerate(chains_by_root.values()):
        findings.append(_build_finding(facts, chains, with_peers=position < FINDINGS_WITH_PEER_LOGS_MAX))
    return findings


def _sort_by_rank(problems: list[_Problem]) -> list[_Problem]:
    return sorted(problems, key=lambda problem: problem.rank, reverse=True)


def _select_problems_in_scope(facts: DiagnosisFacts, problems: dict[str, list[_Problem]]) -> list[_Problem]:
    """Return the problems to report for the services and tasks that the user asked about (the scope)."""
    scope = facts.scope
    selected = []
    for service_id in scope.services:
        selected += [problem for problem in problems[service_id] if _is_in_scope(problem, scope)]

    # A service whose requests fail must get a finding, even if none of its tasks shows a fault.
    explained_services = {problem.owner for problem in selected if not problem.is_past}
    for service_id in scope.services:
        service = facts.services[service_id]
        if describe_traffic_failures(facts, service) and service_id not in explained_services:
            selected.append(_build_failing_requests_problem(service, problems[service_id]))

    # A refused connection is recorded only on the caller's node. For a service that shows no problem itself, also
    # report the problems of callers outside the scope whose connections to it were refused.
    if scope.tasks is None:
        services_without_problem = set(scope.services) - {problem.owner for problem in selected}
        for service_id in sorted(problems.keys() - set(scope.services)):
            selected += [
                problem for problem in problems[service_id] if _is_refused_by(problem, services_without_problem)
            ]
    return selected


def _is_in_scope(problem: _Problem, scope: DiagnosisScope) -> bool:
    """Return whether a problem affects the selected tasks, and is worth reporting on its own."""
    # A latent problem, such as a stopped service, is no failure by itself. It is reported only when it explains the
    # failure of a caller.
    if problem.hypothesis.is_latent:
        return False
    return scope.tasks is None or not set(scope.tasks).isdisjoint(problem.tasks)


def _is_refused_by(problem: _Problem, services: set[str]) -> bool:
    """Return whether a current problem consists of refused connections to one of `services`."""
    if problem.is_past or problem.hypothesis.is_latent:
        return False
    for case in problem.cases:
        for refused in case.run.refused:
            if refused.to in services and refused.to in problem.hypothesis.callees:
                return True
    return False


def _build_failing_requests_problem(service: ServiceFacts, problems: list[_Problem]) -> _Problem:
    """Return the problem to report for a service whose requests fail although no task in scope shows a fault.

    That is the service's best current problem, even a latent one, or else a generic "fails requests".
    """
    for problem in problems:
        if not problem.is_past:
            return replace(problem, hypothesis=replace(problem.hypothesis, is_latent=False))

    rule = FailingRequestsRule
    fallback = Hypothesis(rule.cause, EvidenceStrength.NONE, rule.summary, (), rule.advice, f"swarmlet ps {service.id}")
    return _Problem(service.id, fallback)


def _find_service_problems(
    facts: DiagnosisFacts, service: ServiceFacts, host_faults: dict[str, Hypothesis]
) -> list[_Problem]:
    """Diagnose a service and its tasks, and return its problems, best first. `host_faults` is keyed by node name."""
    # Diagnose each task, unless its node's fault already explains it. A `case` is a task together with its symptom.
    problems: list[_Problem] = []
    by_cause: dict[RootCause, list[_Problem]] = {}
    for task in service.tasks:
        host_fault = host_faults.get(task.node)
        host_cause = host_fault.cause if host_fault else None
        is_stuck_without_engine = host_cause is RootCause.ENGINE_DOWN and not task.is_ready
        if host_fault and (host_cause is RootCause.NODE_DOWN or is_stuck_without_engine):
            # The node's fault explains this task, so the task itself is not examined.
            if task.is_desired:
                problems.append(_Problem(service.id, replace(host_fault, origin=task.node), tasks=(task.id,)))
            continue
        case = build_task_case(facts, service, task)
        hypothesis = diagnose_task(case) if case else None
        if case and hypothesis:
            by_cause.setdefault(hypothesis.cause, []).append(_Problem(service.id, hypothesis, (case,)))
    problems += _merge_task_problems(by_cause)

    # Add a fault of the service as a whole, such as tasks that no node can run.
    if service_fault := diagnose_service(service):
        if service_fault.cause in BLOCKING_CAUSES:  # an unavailable volume explains why tasks do not start
            problems = [problem for problem in problems if not _is_failed_start(problem)]
        problems.append(_Problem(service.id, service_fault))

    # Only a sample of a large service's tasks is examined. If the sample shows a cause, drop the unexplained problems
    # of the tasks outside the sample.
    if any(map(_is_diagnosed_failure, problems)):
        problems = [problem for problem in problems if not _is_unexamined(problem)]
    return _sort_by_rank(problems)


def _merge_task_problems(by_cause: dict[RootCause, list[_Problem]]) -> list[_Problem]:
    """Return one problem for each cause, with the hypothesis of the task that shows it best."""
    specific_problems = []
    for cause, task_problems in by_cause.items():
        if cause is not RootCause.FAILING_REQUESTS:
            specific_problems += task_problems
    has_specific_cause = any(not problem.is_past and not problem.hypothesis.is_latent for problem in specific_problems)

    merged = []
    for cause, task_problems in by_cause.items():
        if cause is RootCause.FAILING_REQUESTS and has_specific_cause:
            continue  # the ingress counts failed requests per service, so healthy replicas appear to fail too
        ranked = _sort_by_rank(task_problems)
        cases = tuple(problem.cases[0] for problem in ranked)
        task_ids = tuple(case.task.id for case in cases)
        merged.append(replace(ranked[0], cases=cases, tasks=task_ids))
    return merged


def _is_failed_start(problem: _Problem) -> bool:
    """Return whether a problem is about a task whose container could not be started."""
    return bool(problem.cases) and problem.cases[0].symptom is TaskSymptom.NOT_STARTED


def _is_diagnosed_failure(problem: _Problem) -> bool:
    """Return whether a problem is about a failing task, and has at least some evidence."""
    return bool(problem.cases) and problem.cases[0].is_failing and problem.hypothesis.score > EvidenceStrength.NONE


def _is_unexamined(problem: _Problem) -> bool:
    """Return whether a problem has no evidence because no snapshot was taken of any of its tasks."""
    live_snapshots = (case.task.now for case in problem.cases)
    return problem.hypothesis.score == EvidenceStrength.NONE and all(snapshot is None for snapshot in live_snapshots)


def _causal_chain(effect: _Problem, problems: dict[str, list[_Problem]]) -> list[_Problem]:
    """Follow a problem to its root cause and return the chain, root first."""
    chain = [effect]
    while len(chain) < CHAIN_STEPS_MAX:
        candidates = list(_find_explaining_problems(chain[0], problems))
        if chain[0].cases and chain[0].cases[0].caller_report:  # the evidence has led here, and does not lead back
            candidates = [candidate for candidate in candidates if candidate not in chain]
        cause = max(candidates, key=lambda problem: problem.rank, default=None)
        # A callee that merely logs errors is a weaker explanation than the evidence of the caller's own failure.
        links = _follow_evidence(chain) if cause is None or _merely_logs_errors(cause) else []
        if len(links) == 1:  # the caller itself is to blame
            return [*links, *chain[1:]]
        if links:
            chain[:1] = links
            continue
        if cause is None:
            break
        # Services may blame each other in a cycle. Take the cycle's best-ranked problem as the root, so that every
        # member of the cycle leads to the same finding.
        if cause in chain:
            cycle = chain[: chain.index(cause) + 1]
            root = max(cycle, key=lambda problem: (problem.rank, problem.owner))
            return chain[chain.index(root) :]
        chain.insert(0, cause)
    return chain


def _merely_logs_errors(problem: _Problem) -> bool:
    return problem.hypothesis.cause in UNEXPLAINED_ERRORS and not any(case.failed_requests for case in problem.cases)


def _follow_evidence(chain: list[_Problem]) -> list[_Problem]:
    """Follow the first problem of a chain to the dependency that produced its evidence, and return what replaces it.

    That is the dependency's problem and then the caller's, or only the caller's if it is to blame, or nothing.
    """
    problem = chain[0]
    is_unexplained = problem.hypothesis.cause in SYMPTOMS or problem.hypothesis.score == EvidenceStrength.SYMPTOM
    if not problem.cases or problem.is_past or not is_unexplained:
        return []
    source = sources.find_source(problem.cases[0])
    if source is None or any(link.owner == source.case.service.id for link in chain):
        return []
    source_id = source.case.service.id
    headline = quote(source.line) if source.line else ""
    if source.blames_caller:
        summary = f"{problem.hypothesis.summary} when it calls {source_id}"
        return [replace(problem, hypothesis=replace(problem.hypothesis, summary=summary, quote=headline))]

    # An error about a limit is compared with the counters of the service that produced it.
    rule = ApplicationErrorRule()
    symptom = rule.build_hypothesis(source.case, EvidenceStrength.SYMPTOM, source.summary)
    hypothesis = diagnose_limits(source.case) or replace(symptom, quote=headline)
    return [_Problem(source_id, hypothesis, (source.case,), (source.case.task.id,)), problem]


def _find_explaining_problems(problem: _Problem, problems: dict[str, list[_Problem]]) -> Iterator[_Problem]:
    """Yield the problems of called services that could be the cause of a caller's `problem`."""
    caller_hypothesis = problem.hypothesis
    # A bare symptom says how the caller fails (it crashes, or fails its probe), but not why.
    is_bare_symptom = caller_hypothesis.score < EvidenceStrength.CIRCUMSTANTIAL
    # A hypothesis about a failed call names the callees. For any other, consider every service that the task calls.
    is_failed_call = bool(caller_hypothesis.callees)
    if is_failed_call:
        callees = caller_hypothesis.callees
    elif problem.cases:
        callees = calls.find_called_services(problem.cases[0])
    else:
        return  # there is no task whose calls are known

    for callee in callees:
        for callee_problem in problems.get(callee, ()):
            callee_hypothesis = callee_problem.hypothesis
            # A callee's past rollback, or a conflict on its published port, does not affect calls to its tasks.
            # (A rollback is reported as a problem of the whole service, without tasks and with the cause UNKNOWN.)
            is_about_whole_service = not callee_problem.cases
            is_rollback = is_about_whole_service and callee_hypothesis.cause is RootCause.UNKNOWN
            is_port_conflict = is_about_whole_service and callee_hypothesis.cause is RootCause.PORT_CONFLICT
            if callee_problem.is_past or is_rollback or is_port_conflict:
                continue
            # A finished init service also has no tasks, so a callee without tasks counts only if it was really called.
            if (
                callee_hypothesis.cause is RootCause.NO_TASKS
                and not is_failed_call
                and not _has_looked_up(problem, callee)
            ):
                continue
            # A callee that merely logs errors counts only if the caller's failure results from them.
            if callee_hypothesis.cause in UNEXPLAINED_ERRORS and not _passes_on_callee_errors(problem, callee_problem):
                continue

            # Clients print their servers' errors, so the same logged cause in both services originates in the callee.
            repeats_message = (
                callee_hypothesis.cause is caller_hypothesis.cause
                and caller_hypothesis.quote
                and caller_hypothesis.score <= EvidenceStrength.LOGGED
            )
            if is_failed_call or is_bare_symptom or repeats_message:
                yield callee_problem


def _passes_on_callee_errors(caller: _Problem, callee: _Problem) -> bool:
    """Return whether a caller's failure results from the errors that a callee logs.

    The callee's log alone does not prove that, because a database also logs the mistakes of its clients.
    """
    caller_sees_failures = caller.hypothesis.cause is RootCause.FAILING_REQUESTS or any(
        map(calls.find_call_errors, caller.cases)
    )
    return caller_sees_failures or any(case.failed_requests for case in callee.cases)


def _has_looked_up(problem: _Problem, callee: str) -> bool:
    """Return whether one of a problem's tasks has resolved the callee's name in DNS."""
    for case in problem.cases:
        for lookup in case.run.lookups:
            if lookup.service == callee:
                return True
    return False


def _build_finding(facts: DiagnosisFacts, chains: list[list[_Problem]], *, with_peers: bool) -> RootCauseFinding:
    """Build one finding from the causal chains that share a root. `with_peers` adds the logs of related services."""
    longest_chain = max(chains, key=len)
    root = longest_chain[0]
    hypothesis = root.hypothesis

    # Show one problem for each affected service or node. The longest chain is visited last, so its problems win.
    problem_by_owner = {}
    for chain in (*chains, longest_chain):
        for problem in chain:
            problem_by_owner[problem.owner] = problem

    # The failed tasks have been replaced (`is_past`), and the service records why it was rolled back (`failure`).
    is_rolled_back = root.is_past and root.cases[0].is_failing and root.cases[0].service.failure
    if is_rolled_back and not hypothesis.origin:  # with an `origin`, the cause lies in another service or node
        summary = f"{root.subject} was rolled back: its new revision {hypothesis.summary}"
    else:
        summary = f"{root.subject} {hypothesis.summary}"

    # Collect the evidence: first for the root cause, then for its effects on other services.
    evidence = _describe_root(facts, root)
    affected_problems = [
        problem
        for problem in problem_by_owner.values()
        if problem.owner != root.owner and problem.hypothesis != hypothesis
    ]
    for affected_problem in affected_problems[:CHAIN_STEPS_MAX]:
        evidence += _describe_affected_service(facts, affected_problem)
    # `root.cases` are the examined tasks that show the root cause, the clearest first. There may be none.
    if root.cases and with_peers:
        evidence += timeline.describe_peers(root.cases[0], quoted_services=problem_by_owner)

    rollback = circumstances.suggest_rollback_command(root.cases[0]) if _is_own_fault(root) else ""
    headline = hypothesis.quote or _quote_headline(root)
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
        affects=tuple(sorted(problem_by_owner.keys() & facts.services.keys())),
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
        is_caused_elsewhere = root.owner != root.subject  # `owner` shows the problem, and `subject` causes it
        if is_caused_elsewhere:  # say which service's tasks the evidence comes from
            return [f"{root.owner}: {line}" for line in evidence]
    elif root.subject in facts.services:
        evidence += circumstances.describe_service_changes(facts.services[root.subject], hypothesis.cause, facts.at)
    return evidence


def _describe_affected_service(facts: DiagnosisFacts, affected: _Problem) -> list[str]:
    """Return a few evidence lines that show how the root cause affects another service."""
    lines = list(affected.hypothesis.evidence[:AFFECTED_SERVICE_LINES_MAX])
    if not lines and affected.cases:
        case = affected.cases[0]
        for position, message in enumerate(case.leading_messages[:AFFECTED_SERVICE_LINES_MAX]):
            lines.append(timeline.describe_message(case, message, TEXT_CHARS_MAX if position == 0 else QUOTE_CHARS_MAX))
    lines.append(_describe_failed_requests(facts, affected))
    return [f"{affected.owner}: {line}" for line in lines if line]


def _describe_case(case: TaskUnderDiagnosis, hypothesis: Hypothesis) -> Iterator[str]:
    """Yield the evidence from one task: its log lines and its service's first exit."""
    yield from describe_unconfirmed_claims(case, hypothesis.cause)
    yield from timeline.describe_own_output(case)
    yield from timeline.describe_first_exit(case)

    is_cause_unknown = hypothesis.score < EvidenceStrength.CIRCUMSTANTIAL
    if is_cause_unknown:
        # Add possible leads: the first failed DNS lookup, the last refused connection, and CPU throttling.
        yield from map(describe_lookup, calls.find_failed_lookups(case)[:1])
        yield from map(describe_refusal, case.run.refused[-1:])
        yield from filter(None, [describe_cpu_throttling(case.run.gauges)])


def _quote_headline(problem: _Problem) -> str:
    """Quote the log line that best shows a failure. Return "" if the diagnosis is confident without a quote."""
    hypothesis = problem.hypothesis
    # The name of a signal does not say why it was raised, so that diagnosis gets a quote even if it is confident.
    is_self_explanatory = hypothesis.confidence in ("high", "medium") and hypothesis.cause is not RootCause.SIGNAL
    if not problem.cases or is_self_explanatory:
        return ""
    case = problem.cases[0]
    if not case.is_failing:
        # A line that accompanies the failures comes first. Otherwise even a background error may be the reason.
        coinciding_messages = [message for message in case.leading_messages if message.matched_failures]
        errors = [message for message in case.ranked_messages if message.group.is_error or message.group.is_new]
        best_messages = coinciding_messages or errors or case.ranked_messages
        return quote(best_messages[0].group.text) if best_messages else ""

    # A failing task's last message is quoted unless there is a better one. If the task has exited, a mere warning is
    # better only if it is among the last lines. An announcement such as "giving up" only follows the reason.
    texts = [group.text for group in group_lines(case.run.lines)]  # the latest message first
    latest_texts = [text for text in texts if not EXIT_ANNOUNCEMENT.search(text)][: timeline.LAST_LINES_MAX] or texts
    for message in case.ranked_messages:
        group = message.group
        is_late_warning = group.severity == SEVERITY_WARNING and (not case.run.end or group.text in latest_texts)
        if (group.severity == SEVERITY_ERROR or is_late_warning) and not message.is_background:
            return quote(group.text)
    return quote(latest_texts[0]) if latest_texts else ""


def _drop_repeated_quotes(evidence: list[str]) -> list[str]:
    """Return the evidence lines without duplicates. Lines that quote the same «text» count as duplicates."""
    first_line_by_quote: dict[str, str] = {}
    for line in evidence:
        _, _, quoted_text = line.partition("«")
        first_line_by_quote.setdefault(quoted_text or line, line)
    return list(first_line_by_quote.values())


def _describe_failed_requests(facts: DiagnosisFacts, problem: _Problem) -> str:
    """Describe the failing requests of a problem's service, as the ingress or proxy counted them, or else its log."""
    service = facts.services.get(problem.owner)
    measured = describe_traffic_failures(facts, service) if service and not problem.is_past else ""
    return measured or (problem.cases[0].failed_requests if problem.cases else "")


def _is_own_fault(root: _Problem) -> bool:
    """Return whether a service's tasks fail because of the service itself, so that a rollback may help."""
    is_waiting = root.hypothesis.cause is RootCause.SLOW_START
    fails_in_one_revision = len({case.task.revision for case in root.cases}) == 1
    return fails_in_one_revision and root.cases[0].is_failing and root.owner == root.subject and not is_waiting


def _describe_effect(problem: _Problem) -> str:
    """Describe one step of a causal chain, such as "shop.web can't connect to shop.db and exits"."""
    hypothesis = problem.hypothesis
    case = problem.cases[0] if problem.cases else None
    if case is None:
        # Without an examined task, `origin` is a faulty node, which the previous step of the chain has named.
        return f"{problem.owner} {'has a task there' if hypothesis.origin else hypothesis.summary}"
    # Name the task's failed call, if any, and then its visible symptom.
    describes_own_failed_call = hypothesis.callees and not hypothesis.origin
    effects = [hypothesis.summary] if describes_own_failed_call else []
    if case.is_failing:
        failure = "exits" if case.symptom is TaskSymptom.CRASHES else "is not ready"
        effects.append("fails its probe" if case.failed_probe else failure)
    elif case.failed_requests:
        effects.append(FailingRequestsRule.summary)
    return f"{problem.owner} {' and '.join(effects) or 'reports errors'}"


def _sanitize_line(text: str) -> str:
    """Reduce untrusted text from other nodes to one printable line."""
    return " ".join(strip_terminal_escapes(text).split())
