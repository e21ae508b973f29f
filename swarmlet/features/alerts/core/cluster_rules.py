"""Alert rules for nodes, the quorum and certificates. Each yields the conditions that currently hold.

A node failure inhibits the alerts that follow from it, and its summary states the effect on the quorum. A stopped agent
has a grace period, so an upgrade causes no alert. A drained node may be switched off.
"""

from collections.abc import Iterable, Iterator
from functools import cached_property

from msgspec import Struct

from swarmlet.features.alerts.core.incidents import AlertCondition, AlertKey
from swarmlet.features.backup_records.problems import find_problems
from swarmlet.features.ingress.certificates.core.planning import DAY_S
from swarmlet.features.ingress.certificates.core.problems import EXPIRY_WARNING_S, find_missing_certificates, is_in_use
from swarmlet.features.ingress.dns_failover.core.problems import list_dns_problems
from swarmlet.features.volumes.core.disks import ShortDisk, describe_contents, find_short_disks
from swarmlet.model.alerts import AlertRule
from swarmlet.model.authority import NODE_CERTIFICATES
from swarmlet.model.certificates import CertificateSource
from swarmlet.model.ids import NodeId, stack_of
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import Liveness, NodeProblems, ObservedState
from swarmlet.model.quantities import format_duration, format_name_list, format_size, format_time
from swarmlet.model.state import ClusterState
from swarmlet.model.voting import majority
from swarmlet.network.certificate_hosts import select_certificates
from swarmlet.workloads.controllers.absences import WITHOUT_LEADER, Absences, Impact, describe_impacts, select_services
from swarmlet.workloads.controllers.convergence import Judge
from swarmlet.workloads.controllers.outcome import ReconcileInput

CLUSTER = "cluster"
# A hold time is how long a condition must last before its alert fires, like `for` in Prometheus. It is short for a
# certain failure, medium for one that often heals at once, and long if another rule may soon report the root cause.
SHORT_HOLD_S = 1.5
MEDIUM_HOLD_S = 4.5
LONG_HOLD_S = 30.0
NO_QUORUM_HOLD_S = 15.0
"""A voter cannot distinguish a lost majority from its own network fault, so it ignores short outages."""
CLOCK_JUMP_HOLD_S = 300.0
MISSING_CERTIFICATE_HOLD_S = 1200.0
"""Long enough for three attempts, which try each type of challenge."""
NODE_CERTIFICATE_LEFT_S = 10 * DAY_S
"""With this much lifetime left, renewal has been failing for ten days."""
ACME_LIFETIME_LEFT_FRACTION = 1 / 6
"""Alert when this fraction of the lifetime is left. Renewal begins at a third."""
DISK_CRITICAL_S = 3600
NAMES_SHOWN_MAX = 5


class AlertContext(Struct, frozen=True, dict=True):
    """A snapshot of the cluster that alert rules are evaluated against."""

    state: ClusterState
    observed: ObservedState
    local_node: NodeId
    now: float
    """Unix time according to the majority of voters."""
    voters: frozenset[NodeId]
    unresponsive: frozenset[NodeId] = frozenset()
    """Raft members that do not respond to the leader."""
    agent_grace_s: float = 60.0
    """How long a node's agent may be stopped, for example for an upgrade, before the node counts as lost."""
    clock_jumped_at: float = 0.0
    """The Unix time of the cluster clock's last jump."""
    has_leader: bool = True

    @cached_property
    def absences(self) -> Absences:
        """The nodes that are absent, and what that does to each service."""
        # Only the leader's own rules ask while there is a leader.
        leader = self.local_node if self.has_leader else None
        inputs = ReconcileInput(self.state, self.observed, self.now, voters=self.voters, leader=leader)
        return Absences(Judge(inputs), self.local_node)

    @cached_property
    def short_disks(self) -> list[ShortDisk]:
        """The disks with volumes that are full or nearly full."""
        return find_short_disks(ReconcileInput(self.state, self.observed, self.now, voters=self.voters))

    def node_name(self, node: NodeId) -> str:
        """Return a node's name, or its id if the node is unknown."""
        return self.state.nodes[node].value.name if node in self.state.nodes else node

    def node_alert_key(self, rule: AlertRule, node: NodeId) -> AlertKey:
        """Return the key of a rule's alert about a node."""
        return AlertKey(rule, self.node_name(node))

    def is_alive(self, node: NodeId) -> bool:
        """Return whether the node is this node or alive according to gossip."""
        return node == self.local_node or self.observed.liveness(node) is Liveness.ALIVE

    def problems(self, node: NodeId) -> NodeProblems:
        """Return the problems that a node reports about itself."""
        observed_node = self.observed.nodes.get(node)
        return observed_node.node_problems if observed_node else NodeProblems()

    def node_failure_alerts(self, node: NodeId) -> tuple[AlertKey, ...]:
        """Return the keys of the alerts that would explain why a node is not working."""
        return self.node_alert_key(AlertRule.NODE_LOST, node), self.failed_disk_key(node)

    def failed_disk_key(self, node: NodeId) -> AlertKey:
        """Return the key of the alert that a node's disk is not writable, as opposed to nearly full."""
        return AlertKey(AlertRule.DISK_FILLING, self.node_name(node), "unwritable")

    def volume_disk_key(self, disk: ShortDisk) -> AlertKey:
        """Return the key of the alert that a node's disk for volumes is full."""
        return AlertKey(AlertRule.VOLUME_DISK_FULL, self.node_name(disk.node), "btrfs" if disk.is_pool else "disk")

    def is_filling(self, disk: ShortDisk) -> bool:
        """Return whether a disk for volumes is also the one that its node reports as filling up."""
        reading = self.problems(disk.node).readings.disk
        return reading is not None and reading.capacity_bytes == disk.space.capacity_bytes

    def failing_voters(self) -> list[NodeId]:
        """Return the voters that are unresponsive or have a failed disk."""
        return sorted(voter for voter in self.voters if voter in self.unresponsive or self.problems(voter).disk_failed)

    def describe_quorum_risk(self, node: NodeId) -> str:
        """Return a summary suffix if this node's failure leaves no fault tolerance, otherwise an empty string."""
        failing = self.failing_voters()
        # There is a leader, so at least a majority works, even if a recovered disk is still reported as failed.
        working_count = max(len(self.voters) - len(failing), majority(len(self.voters)))
        tolerates_another_failure = working_count > majority(len(self.voters))
        if node not in failing or tolerates_another_failure:
            return ""
        # In the past tense, because no leader can update the text after that next failure.
        return f"; that left {working_count} of {len(self.voters)} voters healthy, with none to spare for the quorum"


def check_node_lost(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield a condition for each undrained node that is down or whose agent has not come back."""
    for stored in context.state.nodes.values():
        node = stored.value
        if node.status is NodeStatus.UP or node.drain is not None:
            continue

        is_down = node.status is NodeStatus.DOWN
        if is_down:
            summary = f"{node.name} is not responding"
        else:
            summary = f"the agent of {node.name} has exited and has not restarted"
        if down := format_distinct_names(select_services(context.absences.list_impacts(node.id), Impact.DOWN)):
            summary += f", which takes down {down}"
        summary += context.describe_quorum_risk(node.id)
        lasting_volumes = context.state.list_lasting_volumes(node.id)
        volumes = format_distinct_names(volume.name for volume in lasting_volumes if volume.is_provisioned)
        if volumes:
            summary += f"; it holds the data of {volumes}"
        service_ids = [task.service for task in context.state.tasks_on(node.id)]
        services = format_distinct_names(
            id_ for id_ in service_ids if not context.state.is_temporary_clone(stack_of(id_))
        )
        if services:
            summary += f"; it had tasks of {services}"

        yield AlertCondition(
            context.node_alert_key(AlertRule.NODE_LOST, node.id),
            summary,
            f"swarmlet diagnose {node.name}",
            SHORT_HOLD_S if is_down else context.agent_grace_s,
            is_critical=True,
        )


def check_quorum_at_risk(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield a condition for each failing voter if one more failure would lose the quorum."""
    for voter in context.failing_voters():
        risk = context.describe_quorum_risk(voter)
        if not risk:
            continue  # the quorum would survive another failure
        stored = context.state.nodes.get(voter)
        # If gossip has lost the voter but its stored status is still UP, a node-lost alert will probably follow and
        # replace this alert, so this alert waits longer.
        is_status_certain = context.is_alive(voter) or (stored is not None and stored.value.status is not NodeStatus.UP)
        yield AlertCondition(
            AlertKey(AlertRule.QUORUM_AT_RISK, CLUSTER),
            f"the voter {context.node_name(voter)} does not follow the leader{risk}",
            "swarmlet cluster voters",
            MEDIUM_HOLD_S if is_status_certain else LONG_HOLD_S,
            is_critical=True,
            explained_by=context.node_failure_alerts(voter),
        )


def check_quorum_lost(context: AlertContext) -> AlertCondition:
    """Return the lost-quorum condition of a node that has no leader."""
    absences = context.absences
    sentences = (absences.describe_lost_quorum(), describe_impacts(absences.list_impacts()), WITHOUT_LEADER)
    summary = " ".join(filter(None, sentences))
    # If enough voters are healthy, an election may still succeed, so the alert waits longer.
    hold_s = NO_QUORUM_HOLD_S if absences.lacks_quorum else LONG_HOLD_S
    return AlertCondition(
        AlertKey(AlertRule.QUORUM_LOST, CLUSTER), summary, "swarmlet status", hold_s, is_critical=True
    )


def is_quorum_reporter(context: AlertContext) -> bool:
    """Return whether this node is the reachable voter with the lowest id, which alone sends `quorum-lost`."""
    return context.local_node == min(filter(context.is_alive, context.voters), default=None)


def check_disk_filling(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield a condition for each node whose disk has failed, is nearly full or will soon be full."""
    for node in context.state.nodes:
        problems = context.problems(node)
        name = context.node_name(node)
        command = f"swarmlet diagnose {name}"
        failed_disk_key = context.failed_disk_key(node)
        if problems.disk_failed:
            summary = f"the disk of {name} is not writable{context.describe_quorum_risk(node)}"
            yield AlertCondition(failed_disk_key, summary, command, is_critical=True)
        if disk := problems.readings.disk:
            when = f"will be full in about {format_duration(disk.full_in_s)}" if disk.full_in_s else "is nearly full"
            summary = f"the disk of {name} {when}: {format_size(disk.free_bytes)} are free at {disk.path}"
            # If the volumes are on it too, only the first of the two alerts is sent, so each must tell everything.
            duplicates = []
            for volume_disk in context.short_disks:
                if volume_disk.node == node and context.is_filling(volume_disk):
                    summary += f". {describe_contents(volume_disk, lambda _stack: True)}"
                    duplicates.append(context.volume_disk_key(volume_disk))
            yield AlertCondition(
                context.node_alert_key(AlertRule.DISK_FILLING, node),
                summary,
                command,
                # A disk that is nearly full already has a `full_in_s` of 0, so it is critical too.
                is_critical=disk.full_in_s < DISK_CRITICAL_S,
                explained_by=(failed_disk_key,),
                duplicate_of=tuple(duplicates),
            )


def check_clock_skew(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield a condition for each node whose clock differs from the majority of voters."""
    for node in context.state.nodes:
        if ahead_s := context.problems(node).readings.clock_ahead_s:
            side = "ahead of" if ahead_s > 0 else "behind"
            offset = format_duration(abs(ahead_s))
            summary = f"the clock of {context.node_name(node)} is {offset} {side} most voters' clocks"
            yield AlertCondition(
                context.node_alert_key(AlertRule.CLOCK_SKEW, node), summary, "swarmlet doctor", SHORT_HOLD_S
            )


def check_certificate_expiry(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield a condition for each ingress or node certificate that is about to expire.

    After a clock jump the alert waits longer, because a wrong clock is more likely than all certificates expiring.
    """
    hold_s = CLOCK_JUMP_HOLD_S if abs(context.now - context.clock_jumped_at) < CLOCK_JUMP_HOLD_S else SHORT_HOLD_S

    def build_expiry_condition(
        kind: str, name: str, expires_at: float, command: str, *causes: AlertKey
    ) -> AlertCondition:
        summary = (
            f"the certificate of {name} {'expires' if expires_at > context.now else 'expired'} "
            f"on {format_time(expires_at, 'day')}"
        )
        key = AlertKey(AlertRule.CERTIFICATE_EXPIRING, name, kind)
        is_urgent = expires_at < context.now + 2 * DAY_S
        return AlertCondition(key, summary, command, hold_s, is_urgent, explained_by=causes)

    # An ACME certificate is renewed automatically, so it causes an alert only when its renewal is long overdue.
    for certificate in select_certificates(context.state, (), context.now).values():
        is_auto_renewed = certificate.source is CertificateSource.ACME
        left_s = certificate.expires_at - context.now
        lifetime_s = certificate.expires_at - certificate.valid_from
        needs_operator = not is_auto_renewed or left_s < ACME_LIFETIME_LEFT_FRACTION * lifetime_s
        if left_s < EXPIRY_WARNING_S and needs_operator and is_in_use(context.state, certificate, context.now):
            yield build_expiry_condition(
                "ingress", certificate.name, certificate.expires_at, "swarmlet network cert ls"
            )
    for node, stored in context.state.tables[NODE_CERTIFICATES].objects.items():
        if node in context.state.nodes and stored.value.expires_at < context.now + NODE_CERTIFICATE_LEFT_S:
            yield build_expiry_condition(
                "node",
                context.node_name(node),
                stored.value.expires_at,
                "swarmlet doctor",
                *context.node_failure_alerts(node),
            )


def check_missing_certificates(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield a condition for each host whose first ACME certificate cannot be obtained."""
    for host, problem in find_missing_certificates(context.state, context.now).items():
        key = AlertKey(AlertRule.CERTIFICATE_MISSING, host)
        summary = f"{host} has no trusted certificate: {problem}"
        yield AlertCondition(key, summary, "swarmlet network cert ls", MISSING_CERTIFICATE_HOLD_S)


def check_dns_records(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield one condition while the DNS records of any name cannot follow the nodes."""
    if problems := list_dns_problems(context.state):
        key = AlertKey(AlertRule.DNS_NOT_FOLLOWING, CLUSTER)
        yield AlertCondition(key, "; ".join(problems), "swarmlet network ingress ls", LONG_HOLD_S)


def check_backups(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield a condition for each kind of problem with the backups of a stack or a repository."""
    # A jump of the clock can make every backup look overdue, so the alert then waits longer.
    hold_s = CLOCK_JUMP_HOLD_S if abs(context.now - context.clock_jumped_at) < CLOCK_JUMP_HOLD_S else SHORT_HOLD_S
    for problem in find_problems(context.state, context.now):
        rule = AlertRule.BACKUP_OVERDUE if problem.is_overdue else AlertRule.BACKUP_FAILED
        key = AlertKey(rule, problem.subject, problem.kind)
        yield AlertCondition(
            key, problem.message, problem.next_command, hold_s, is_critical=problem.is_overdue, stack=problem.stack
        )


def check_upgrade(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield a condition while the latest upgrade has failed and is not dismissed."""
    stored = context.state.upgrade
    if stored is not None and stored.value.problem:
        key = AlertKey(AlertRule.UPGRADE_FAILED, CLUSTER, stored.value.id)
        yield AlertCondition(key, stored.value.problem, "swarmlet cluster upgrade --status")


def check_log_sink(context: AlertContext) -> Iterator[AlertCondition]:
    """Yield one condition while any node cannot ship its logs."""
    # `log_sink` is the node's error in shipping its logs, and is empty if there is none.
    failing = [node for node in sorted(context.state.nodes) if context.problems(node).log_sink]
    if failing:
        names = format_distinct_names(map(context.node_name, failing))
        summary = f"logs can't be shipped from {names}: {context.problems(failing[0]).log_sink}"
        key = AlertKey(AlertRule.LOG_SINK_FAILING, CLUSTER)
        yield AlertCondition(key, summary, "swarmlet cluster settings ls", LONG_HOLD_S)


def evaluate_cluster_rules(context: AlertContext) -> Iterator[AlertCondition]:
    """Evaluate the node, quorum and certificate rules that run on the leader."""
    for rule in (check_node_lost, check_quorum_at_risk, check_disk_filling, check_clock_skew, check_certificate_expiry):
        yield from rule(context)
    yield from check_missing_certificates(context)
    yield from check_dns_records(context)
    yield from check_backups(context)
    yield from check_upgrade(context)
    yield from check_log_sink(context)


def format_distinct_names(names: Iterable[str]) -> str:
    """Format distinct names as a sorted list, truncated with "and N more"."""
    return format_name_list(sorted(set(names)), NAMES_SHOWN_MAX)
