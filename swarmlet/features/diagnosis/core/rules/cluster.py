"""Diagnosis rules for whole services and nodes, where no single task shows the problem."""

from swarmlet.features.diagnosis.core.facts import HostFacts, ServiceFacts
from swarmlet.features.diagnosis.core.hypotheses import EvidenceStrength, Hypothesis, RootCause
from swarmlet.features.diagnosis.core.output import quote
from swarmlet.features.diagnosis.core.rules.lifecycle import UnexplainedFailureRule
from swarmlet.features.diagnosis.core.rules.resources import DISK_RULE, describe_full_disk
from swarmlet.features.diagnosis.core.rules.setup import CLOCK_SKEW_THRESHOLD_S, ClockSkewRule, describe_clock_skew
from swarmlet.model.ids import stack_of

NODES_SHOWN_MAX = 5


def examine_unschedulable(service: ServiceFacts) -> Hypothesis | None:
    """Return a root-cause hypothesis with each node's reason if the service has unschedulable tasks."""
    if not service.is_unplaceable:
        return None
    nodes = [f"{node}: {reason}" for node, reason in sorted(service.per_node.items())[:NODES_SHOWN_MAX]]
    summary = "has tasks that no node can run"
    advice = "lower its reservations, loosen its constraints, or add a node"
    if service.waits_for_data:
        summary = "waits for the node that has its data"
        advice = "uncordon that node or free capacity there, or move the data with 'swarmlet volume move'"
    evidence = (service.problem, *nodes)
    command = f"swarmlet explain {service.id}"
    return Hypothesis(RootCause.UNSCHEDULABLE, EvidenceStrength.MEASURED, summary, evidence, advice, command)


def examine_no_tasks(service: ServiceFacts) -> Hypothesis | None:
    """Return a possible cause of client failures if the service is stopped, scaled to 0 or has completed."""
    if service.is_stopped:
        reason = "it is stopped"
        command = f"swarmlet start {service.id}"
    elif service.replicas == 0:
        reason = "it is scaled to 0"
        command = f"swarmlet scale {service.id} 1"
    elif not service.is_job and (statuses := [task.status for task in service.tasks if task.is_desired]):
        if not all(status and status.phase == "exited" and status.exit_code == 0 for status in statuses):
            return None
        reason = "all have exited with status 0"
        command = f"swarmlet restart --rolling {service.id}"
    else:
        return None
    summary = f"has no tasks: {reason}"
    advice = "start it, or stop calling it"
    # This may well be intended, so it is latent: it is reported only if it explains a caller's failure.
    return Hypothesis(RootCause.NO_TASKS, EvidenceStrength.MEASURED, summary, (), advice, command, is_latent=True)


def examine_awaited_dependency(service: ServiceFacts) -> Hypothesis | None:
    """Return a root-cause hypothesis if the service is waiting for a dependency."""
    if not (awaited := service.awaited):
        return None
    return Hypothesis(
        RootCause.DEPENDENCY_MISSING,
        EvidenceStrength.CIRCUMSTANTIAL,
        f"waits for {', '.join(awaited)}",
        (service.problem,),
        "it starts when its `depends_on` is met",
        f"swarmlet ps {awaited[0]}",
        callees=awaited,
    )


def examine_published_port_taken(service: ServiceFacts) -> Hypothesis | None:
    """Return a root-cause hypothesis if a node cannot listen on one of the service's published ports."""
    if not service.closed_ports:
        return None
    return Hypothesis(
        RootCause.PORT_CONFLICT,
        EvidenceStrength.MEASURED,
        "publishes a port that a node can't listen on",
        service.closed_ports[:NODES_SHOWN_MAX],
        "stop the other program on that node ('ss -ltnp' shows it), or publish another port",
        f"swarmlet inspect {service.id}",
    )


def examine_missed_run(service: ServiceFacts) -> Hypothesis | None:
    """Return a root-cause hypothesis if a job's last scheduled run has not started."""
    if not service.missed_run:
        return None
    summary = "has missed its last run"
    advice = "run it now, or wait for its next time"
    command = f"swarmlet job run {service.id}"
    return Hypothesis(RootCause.NO_TASKS, EvidenceStrength.MEASURED, summary, (service.missed_run,), advice, command)


def examine_failed_attempt(service: ServiceFacts) -> Hypothesis | None:
    """Return a fallback root-cause hypothesis if the last rollout or job run failed."""
    if not service.failure:
        return None
    summary = "failed in its last run" if service.is_job else "was rolled back"
    command = f"swarmlet logs {service.id}" if service.is_job else f"swarmlet history {stack_of(service.id)}"
    advice = UnexplainedFailureRule.advice
    reason = quote(service.failure)
    return Hypothesis(RootCause.UNKNOWN, EvidenceStrength.NONE, summary, (reason,), advice, command, quote=reason)


def examine_node_down(host: HostFacts) -> Hypothesis | None:
    """Return a root-cause hypothesis if the node is unreachable."""
    if host.is_alive:
        return None
    advice = "check the host, its network and its agent (systemctl status swarmlet)"
    evidence = ("the other nodes cannot reach it",)
    return Hypothesis(
        RootCause.NODE_DOWN, EvidenceStrength.MEASURED, "is down", evidence, advice, "swarmlet machine ls"
    )


def examine_engine_down(host: HostFacts) -> Hypothesis | None:
    """Return a root-cause hypothesis if the node reports that its container engine is down."""
    if not host.engine_problem:
        return None
    summary = "has a container engine that is not responding"
    advice = "check Podman on that host"
    return Hypothesis(
        RootCause.ENGINE_DOWN, EvidenceStrength.MEASURED, summary, (host.engine_problem,), advice, "swarmlet doctor"
    )


def examine_node_disk_full(host: HostFacts) -> Hypothesis | None:
    """Return a root-cause hypothesis if the node's data disk is full."""
    if host.disk is None or not (fact := describe_full_disk(host.disk)):
        return None
    summary = DISK_RULE.summary
    advice = "free space on that host (swarmlet image prune)"
    return Hypothesis(RootCause.DISK_FULL, EvidenceStrength.MEASURED, summary, (fact,), advice, "swarmlet doctor")


def examine_node_clock(host: HostFacts) -> Hypothesis | None:
    """Return a root-cause hypothesis if the node's clock differs too much from the voters'."""
    if abs(host.clock_ahead_s) < CLOCK_SKEW_THRESHOLD_S:
        return None
    summary = describe_clock_skew(host.clock_ahead_s)
    return Hypothesis(
        RootCause.CLOCK_SKEW, EvidenceStrength.MEASURED, summary, (), ClockSkewRule.advice, "swarmlet doctor"
    )


def examine_node_problem(host: HostFacts) -> Hypothesis | None:
    """Return a fallback root-cause hypothesis if the node reports any problem."""
    if not host.problems:
        return None
    summary = "reports a problem"
    advice = "examine that host"
    return Hypothesis(RootCause.UNKNOWN, EvidenceStrength.NONE, summary, host.problems, advice, "swarmlet doctor")
