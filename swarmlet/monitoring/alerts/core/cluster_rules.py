"""The rules about nodes, the quorum and certificates. Each yields the conditions that hold at one moment.

A lost node explains all that follows from it, and says itself what it means for the quorum. An agent that was stopped
has its grace period, so an upgrade alerts nobody. A drained node may be switched off.
"""

from collections.abc import Iterable, Iterator

from msgspec import Struct

from swarmlet.model.alerts import AlertRule
from swarmlet.model.authority import NODE_CERTIFICATES
from swarmlet.model.certificates import Source
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import Liveness, NodeProblems, ObservedState
from swarmlet.model.state import ClusterState
from swarmlet.model.voting import majority
from swarmlet.monitoring.alerts.core.incidents import AlertCondition, AlertKey
from swarmlet.network.certificates.core.hosts import served
from swarmlet.network.certificates.core.problems import TOLD_BEFORE_S, day
from swarmlet.network.certificates.core.wishes import DAY_S

CLUSTER = "cluster"
BRIEF_S, STEADY_S, UNSURE_S = 1.5, 4.5, 30.0
"""Holds: of what is certain, of what often heals at once, and of what another rule is about to explain."""
NO_QUORUM_S = 15.0
"""A voter can't tell a lost majority from a fault of its own link, so it sits short ones out."""
AFTER_LEAP_S = 300.0
NODE_CERTIFICATE_LEFT_S = 10 * DAY_S
"""By then its renewal has failed for ten days."""
ACME_LIFE_LEFT = 1 / 6
"""Renewal begins with a third left."""
DISK_CRITICAL_S = 3600
NAMES_SHOWN_MAX = 5


class AlertFacts(Struct, frozen=True):
    state: ClusterState
    observed: ObservedState
    own: NodeId
    now: float
    """Wall time, as most voters have it."""
    voters: frozenset[NodeId]
    silent: frozenset[NodeId] = frozenset()
    """Members that don't answer the leader."""
    agent_grace_s: float = 60.0
    leapt_at: float = 0.0

    def name(self, node: NodeId) -> str:
        return self.state.nodes[node].value.name if node in self.state.nodes else node

    def key(self, rule: AlertRule, node: NodeId) -> AlertKey:
        return AlertKey(rule, self.name(node))

    def is_alive(self, node: NodeId) -> bool:
        return node == self.own or self.observed.liveness(node) is Liveness.ALIVE

    def problems(self, node: NodeId) -> NodeProblems:
        seen = self.observed.nodes.get(node)
        return seen.own_problems if seen else NodeProblems()

    def faults(self, node: NodeId) -> tuple[AlertKey, ...]:
        """The alerts that would explain why a node does not do its work."""
        full = [self.key(AlertRule.DISK_FILLING, node)] if self.problems(node).disk_failed else []
        return self.key(AlertRule.NODE_LOST, node), *full

    def failing_voters(self) -> list[NodeId]:
        return sorted(each for each in self.voters if each in self.silent or self.problems(each).disk_failed)

    def quorum_risk(self, node: NodeId) -> str:
        """To be appended to a summary about the node; mostly empty."""
        failing = self.failing_voters()
        # There is a leader, so a majority works: a disk is reported as failed for some seconds after it is well.
        working = max(len(self.voters) - len(failing), majority(len(self.voters)))
        if node not in failing or working > majority(len(self.voters)):
            return ""
        return f"; {working} of {len(self.voters)} voters work, and one more failure stops all changes"


def node_lost(facts: AlertFacts) -> Iterator[AlertCondition]:
    for node in (each.value for each in facts.state.nodes.values()):
        if node.status is NodeStatus.UP or node.drain is not None:
            continue
        is_down = node.status is NodeStatus.DOWN
        what = f"{node.name} does not answer" if is_down else f"the agent of {node.name} has ended and is not back"
        services = listed(task.service for task in facts.state.tasks_on(node.id))
        yield AlertCondition(
            facts.key(AlertRule.NODE_LOST, node.id),
            what + facts.quorum_risk(node.id) + (f"; it had tasks of {services}" if services else ""),
            f"swarmlet diagnose {node.name}",
            BRIEF_S if is_down else facts.agent_grace_s,
            is_critical=True,
        )


def quorum_at_risk(facts: AlertFacts) -> Iterator[AlertCondition]:
    for voter in filter(facts.quorum_risk, facts.failing_voters()):
        stored = facts.state.nodes.get(voter)
        is_settled = facts.is_alive(voter) or (stored is not None and stored.value.status is not NodeStatus.UP)
        yield AlertCondition(
            AlertKey(AlertRule.QUORUM_AT_RISK, CLUSTER),
            f"the voter {facts.name(voter)} does not follow the leader{facts.quorum_risk(voter)}",
            "swarmlet cluster voters",
            STEADY_S if is_settled else UNSURE_S,
            is_critical=True,
            explained_by=facts.faults(voter),
        )


def quorum_lost(facts: AlertFacts) -> Iterator[AlertCondition]:
    """For a voter that knows no leader. Of the voters that hear each other, the one with the least id tells."""
    heard = set(filter(facts.is_alive, facts.voters))
    if facts.own != min(heard, default=None):
        return
    full = {each for each in heard if facts.problems(each).disk_failed}
    summary = f"{facts.name(facts.own)} finds no leader: tasks run on, but nothing is changed or replaced"
    if away := listed(map(facts.name, facts.voters - heard)):
        summary += f"; it does not reach {away}, and may be cut off itself"
    if full:
        summary += f"; the disk takes no writes on {listed(map(facts.name, full))}"
    hold_s = NO_QUORUM_S if len(heard - full) < majority(len(facts.voters)) else UNSURE_S
    yield AlertCondition(AlertKey(AlertRule.QUORUM_LOST, CLUSTER), summary, "swarmlet status", hold_s, is_critical=True)


def disk_filling(facts: AlertFacts) -> Iterator[AlertCondition]:
    for node in facts.state.nodes:
        said, name = facts.problems(node), facts.name(node)
        disk = said.readings.disk
        if said.disk_failed:
            summary = f"the disk of {name} takes no writes{facts.quorum_risk(node)}"
        elif disk is not None:
            when = f"will be full in about {_span(disk.full_in_s)}" if disk.full_in_s else "is nearly full"
            summary = f"the disk of {name} {when}: {disk.free_bytes >> 20} MiB are free at {disk.path}"
        else:
            continue
        yield AlertCondition(
            facts.key(AlertRule.DISK_FILLING, node),
            summary,
            f"swarmlet diagnose {name}",
            is_critical=said.disk_failed or disk is None or disk.full_in_s < DISK_CRITICAL_S,
        )


def clock_off(facts: AlertFacts) -> Iterator[AlertCondition]:
    for node in facts.state.nodes:
        if ahead_s := facts.problems(node).readings.clock_ahead_s:
            where = f"{_span(abs(ahead_s))} {'ahead of' if ahead_s > 0 else 'behind'} most voters' clocks"
            summary = f"the clock of {facts.name(node)} is {where}"
            yield AlertCondition(facts.key(AlertRule.CLOCK_OFF, node), summary, "swarmlet doctor", BRIEF_S)


def certificate_old(facts: AlertFacts) -> Iterator[AlertCondition]:
    """When the cluster's time has just leapt, the clocks are more likely wrong than all certificates."""
    hold_s = AFTER_LEAP_S if abs(facts.now - facts.leapt_at) < AFTER_LEAP_S else BRIEF_S

    def ending(name: str, ends_at: float, command: str, *causes: AlertKey) -> AlertCondition:
        summary = f"the certificate of {name} {'expires' if ends_at > facts.now else 'expired'} on {day(ends_at)}"
        key, is_urgent = AlertKey(AlertRule.CERTIFICATE_OLD, name), ends_at < facts.now + 2 * DAY_S
        return AlertCondition(key, summary, command, hold_s, is_urgent, explained_by=causes)

    for each in served(facts.state, (), facts.now).values():
        is_renewed, left_s = each.source is Source.ACME, each.ends_at - facts.now
        if left_s < TOLD_BEFORE_S and (not is_renewed or left_s < ACME_LIFE_LEFT * (each.ends_at - each.begins_at)):
            yield ending(each.name, each.ends_at, "swarmlet network cert ls")
    for node, shown in facts.state.tables[NODE_CERTIFICATES].objects.items():
        if node in facts.state.nodes and shown.value.ends_at < facts.now + NODE_CERTIFICATE_LEFT_S:
            yield ending(facts.name(node), shown.value.ends_at, "swarmlet doctor", *facts.faults(node))


def cluster_conditions(facts: AlertFacts) -> Iterator[AlertCondition]:
    """For the leader."""
    for rule in (node_lost, quorum_at_risk, disk_filling, clock_off, certificate_old):
        yield from rule(facts)


def listed(names: Iterable[str]) -> str:
    found = sorted(set(names))
    more = len(found) - NAMES_SHOWN_MAX
    return ", ".join(found[:NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")


def _span(seconds: float) -> str:
    units = ((DAY_S, "days"), (3600, "hours"), (60, "minutes"))
    size, unit = next((each for each in units if seconds >= 2 * each[0]), (1, "s"))
    return f"{seconds / size:.0f} {unit}"
