"""Rules about a whole service or a node, where no task can tell what is wrong."""

from swarmlet.monitoring.diagnosis.cases import quoted
from swarmlet.monitoring.diagnosis.facts import ENGINE_DOWN, HostFacts, ServiceFacts
from swarmlet.monitoring.diagnosis.hypotheses import Grounds, Hypothesis, RootCause
from swarmlet.monitoring.diagnosis.rules.lifecycle import UnknownCauseRule
from swarmlet.monitoring.diagnosis.rules.resources import DiskFullRule, fullness
from swarmlet.monitoring.diagnosis.rules.setup import CLOCK_OFF_S, ClockOffRule, clock_in_words

NODES_SHOWN_MAX = 5


class UnschedulableRule:
    def examine(self, service: ServiceFacts) -> Hypothesis | None:
        if not service.is_unplaceable:
            return None
        nodes = [f"{node}: {why}" for node, why in sorted(service.per_node.items())[:NODES_SHOWN_MAX]]
        summary, advice = (
            "has tasks that no node can take",
            "lower its reservations, loosen its constraints, or add a node",
        )
        if service.waits_for_data:
            summary = "waits for the node that has its data"
            advice = "bring that node back, uncordon it or make room there; removing the node gives up the data"
        return Hypothesis(
            RootCause.UNSCHEDULABLE,
            Grounds.MEASURED,
            summary,
            (service.problem, *nodes),
            advice,
            f"swarmlet service explain {service.id}",
        )


class NoTasksRule:
    def examine(self, service: ServiceFacts) -> Hypothesis | None:
        if service.replicas == 0:
            why, command = "it is scaled to 0", f"swarmlet service scale {service.id} 1"
        elif not service.is_job and (wanted := [task.status for task in service.tasks if task.is_wanted]):
            if not all(each and each.phase == "exited" and each.exit_code == 0 for each in wanted):
                return None
            why, command = "all have exited with status 0", f"swarmlet service restart {service.id}"
        else:
            return None
        summary, advice = f"has no tasks: {why}", "start it, or stop calling it"
        return Hypothesis(RootCause.NO_TASKS, Grounds.MEASURED, summary, (), advice, command, is_latent=True)


class AwaitedDependencyRule:
    def examine(self, service: ServiceFacts) -> Hypothesis | None:
        words = service.problem.replace(",", " ").split()
        awaited = tuple(each for each in service.depends_on if each.partition(".")[2] in words)
        if not awaited or "wait" not in service.problem:
            return None
        return Hypothesis(
            RootCause.DEPENDENCY_ABSENT,
            Grounds.CIRCUMSTANTIAL,
            f"waits for {', '.join(awaited)}",
            (service.problem,),
            "it starts when its `depends_on` is met",
            f"swarmlet ps {awaited[0]}",
            callees=awaited,
        )


class PublishedPortTakenRule:
    def examine(self, service: ServiceFacts) -> Hypothesis | None:
        if not service.closed_ports:
            return None
        return Hypothesis(
            RootCause.PORT_CLASH,
            Grounds.MEASURED,
            "publishes a port that a node can't listen on",
            service.closed_ports[:NODES_SHOWN_MAX],
            "stop the other program on that node ('ss -ltnp' shows it), or publish another port",
            f"swarmlet service inspect {service.id}",
        )


class FailedAttemptRule:
    """A rollout or a run has failed, and none of its tasks says why."""

    def examine(self, service: ServiceFacts) -> Hypothesis | None:
        if not service.failure:
            return None
        summary = "failed in its last run" if service.is_job else "was rolled back"
        command = f"swarmlet {'logs' if service.is_job else 'service history'} {service.id}"
        advice, why = UnknownCauseRule.advice, quoted(service.failure)
        return Hypothesis(RootCause.UNKNOWN, Grounds.NONE, summary, (why,), advice, command, why)


class NodeDownRule:
    def examine(self, host: HostFacts) -> Hypothesis | None:
        if host.is_alive:
            return None
        advice = "check the host, its network and its agent (systemctl status swarmlet)"
        evidence = ("the other nodes do not hear from it",)
        return Hypothesis(RootCause.NODE_DOWN, Grounds.MEASURED, "is down", evidence, advice, "swarmlet node ls")


class EngineDownRule:
    def examine(self, host: HostFacts) -> Hypothesis | None:
        said = tuple(each for each in host.problems if ENGINE_DOWN in each)
        if not said:
            return None
        summary, advice = "has a container engine that does not answer", "check Podman on that host"
        return Hypothesis(RootCause.ENGINE_DOWN, Grounds.MEASURED, summary, said, advice, "swarmlet doctor")


class NodeDiskFullRule:
    def examine(self, host: HostFacts) -> Hypothesis | None:
        if host.disk is None or not (fact := fullness(host.disk)):
            return None
        summary, advice = DiskFullRule.summary, "free space on that host (podman image prune)"
        return Hypothesis(RootCause.DISK_FULL, Grounds.MEASURED, summary, (fact,), advice, "swarmlet doctor")


class NodeClockRule:
    def examine(self, host: HostFacts) -> Hypothesis | None:
        if abs(host.clock_ahead_s) < CLOCK_OFF_S:
            return None
        summary = clock_in_words(host.clock_ahead_s)
        return Hypothesis(RootCause.CLOCK_OFF, Grounds.MEASURED, summary, (), ClockOffRule.advice, "swarmlet doctor")


class NodeProblemRule:
    def examine(self, host: HostFacts) -> Hypothesis | None:
        if not host.problems:
            return None
        summary, advice = "reports a problem", "examine that host"
        return Hypothesis(RootCause.UNKNOWN, Grounds.NONE, summary, host.problems, advice, "swarmlet doctor")
