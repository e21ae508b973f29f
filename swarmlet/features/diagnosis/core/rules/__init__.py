"""The registry of diagnosis rules. All are evaluated and the highest score wins; ties go to the earlier rule."""

from collections.abc import Iterable

from msgspec.structs import replace

from swarmlet.features.diagnosis.core.cases import TaskSymptom, TaskUnderDiagnosis
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, HostFacts, ServiceFacts, TaskFacts
from swarmlet.features.diagnosis.core.hypotheses import EvidenceStrength, Hypothesis, RootCause
from swarmlet.features.diagnosis.core.phrases import is_database_refusal
from swarmlet.features.diagnosis.core.rules import cluster, lifecycle, network, resources, serving, setup, volumes
from swarmlet.model.evidence import TaskSnapshot, TerminationCause
from swarmlet.model.objects import Task

TASK_RULES = (
    setup.EngineDamagedRule(),
    setup.BadImageRule(), resources.MemoryLeakRule(), resources.OutOfMemoryRule(), *resources.LIMIT_RULES,
    setup.RawSocketsRule(), *setup.MESSAGE_RULES,
    network.ForbiddenCallRule(), network.ConnectionLimitRule(), network.DependencyAbsentRule(),
    network.UnresolvedNameRule(), network.HostFirewallRule(), network.UpstreamTimeoutRule(), setup.ClockSkewRule(),
    lifecycle.SignalRule(), lifecycle.ExitZeroLoopRule(), lifecycle.BetweenCrashesRule(), lifecycle.SlowStartRule(),
    lifecycle.FailingProbeRule(), lifecycle.UnexplainedFailureRule(),
    serving.ApplicationErrorRule(), serving.FailingRequestsRule(),
)  # fmt: skip
SERVICE_RULES = (
    volumes.examine_volume, cluster.examine_unschedulable, cluster.examine_no_tasks, cluster.examine_awaited_dependency,
    cluster.examine_published_port_taken, cluster.examine_missed_run, cluster.examine_failed_attempt,
)  # fmt: skip
HOST_RULES = (
    cluster.examine_node_down, cluster.examine_engine_down, cluster.examine_node_disk_full, cluster.examine_node_clock,
    cluster.examine_node_problem,
)  # fmt: skip


def diagnose_task(case: TaskUnderDiagnosis) -> Hypothesis | None:
    """Return the most likely root cause for a task's symptom, if any rule applies."""
    hypotheses = []
    for rule in TASK_RULES:
        hypothesis = rule.examine(case)
        if hypothesis is None:
            continue
        # A latent condition is normally not reported, but it is if the task visibly fails at its work.
        if case.malfunctions:
            hypothesis = replace(hypothesis, is_latent=False)
        hypotheses.append(hypothesis)
    return _select_best_hypothesis(hypotheses)


def diagnose_limits(case: TaskUnderDiagnosis) -> Hypothesis | None:
    """Return the limit that a task has reached according to both an error and the task's counter, if any."""
    return _select_best_hypothesis(rule.examine(case) for rule in resources.LIMIT_RULES if rule.cause in case.clues)


def diagnose_service(service: ServiceFacts) -> Hypothesis | None:
    """Return the most likely root cause about a service as a whole, if any rule applies."""
    return _select_best_hypothesis(rule(service) for rule in SERVICE_RULES)


def diagnose_host(host: HostFacts) -> Hypothesis | None:
    """Return the most likely root cause about a node, if any rule applies."""
    return _select_best_hypothesis(rule(host) for rule in HOST_RULES)


def diagnose_crash(task: Task, crash: TaskSnapshot) -> str:
    """Return a one-line diagnosis of a crash, which the task's node publishes with the task's status.

    It uses only the node's own data. The result is "" if only the symptom is known, which the status already shows.
    """
    hypothesis = _examine_crash(task, crash)
    if hypothesis is None or hypothesis.score <= EvidenceStrength.SYMPTOM:
        return ""
    return f"{'perhaps ' if hypothesis.confidence == 'low' else ''}{hypothesis.origin or 'it'} {hypothesis.summary}"


def is_login_refused(task: Task, crash: TaskSnapshot) -> bool:
    """Return whether a task has crashed because a database, and no other party, has refused its password."""
    if not any(is_database_refusal(line.text) for line in crash.lines):
        return False
    hypothesis = _examine_crash(task, crash)
    return hypothesis is not None and hypothesis.cause is RootCause.BAD_CREDENTIALS


def _examine_crash(task: Task, crash: TaskSnapshot) -> Hypothesis | None:
    if crash.end is None or not crash.end.is_failure or crash.end.by is TerminationCause.NOT_STARTED:
        return None
    facts = DiagnosisFacts(at=crash.at)
    service = ServiceFacts(id=task.service)
    task_facts = TaskFacts.from_task(task, node="", status=None)
    return diagnose_task(TaskUnderDiagnosis(facts, service, task_facts, TaskSymptom.CRASHES, crash))


def _select_best_hypothesis(hypotheses: Iterable[Hypothesis | None]) -> Hypothesis | None:
    """Return the hypothesis with the highest score. A latent hypothesis wins only if there is no other."""
    return max(
        filter(None, hypotheses), key=lambda hypothesis: (not hypothesis.is_latent, hypothesis.score), default=None
    )
