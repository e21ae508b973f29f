"""The leader's decisions in a rolling reboot. They are pure, and all progress is stored, so any leader can resume.

- One node at a time goes through the steps of `RebootStep`.
- A node gets its order only in a round in which nothing speaks against it. The quorum is lost, and a service is down,
  only if the request has accepted that.
- The step is copied to the node's record, where the controllers read it. `build_reboot_write` changes both at once, so
  however the reboot ends, no node stays marked. The operator's own cordon is never touched.
- Every step has a time limit, after which the reboot stops for good. It stops at once if no wait can help.
  A service that is starting has the time that the judge gives it, if that is longer.
"""

from collections.abc import Iterator, Sequence

from msgspec import Struct

from swarmlet.features.backup_records.records import records_of
from swarmlet.features.machines.reboot.health import (
    Regression,
    find_degraded_services,
    find_regressions,
    measure_baseline,
)
from swarmlet.features.machines.upgrade.core import NO_REPORT, TEXT_CHARS_MAX, Survey
from swarmlet.features.server_loss.impact import ServerImpact
from swarmlet.features.volumes.core.operations import describe_operation
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.dns_names import DNS_NAMES, RECORD_TTL_S
from swarmlet.model.frozen import FieldOf
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.objects import Task
from swarmlet.model.quantities import format_duration
from swarmlet.model.reboots import HealthBaseline, Reboot, RebootStep
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.volumes import OperationKind
from swarmlet.model.voting import majority
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.placement.rebalance import plan_rebalance
from swarmlet.workloads.controllers.services.eviction import request_eviction

SETTLE_S = 15.0
"""How long all must stay healthy before the next node's turn. It also outlasts gossip from before the reboot."""
EVICTION_REASON = "its node is about to reboot"
IDLE_STATUSES = (DeploymentStatus.BUILDING, DeploymentStatus.HELD)
"""The deployments without an outcome that a reboot cannot disturb, since they wait for somebody else."""


class NodePlan(Struct, frozen=True):
    """What rebooting one node would mean now."""

    obstacle: str
    """Why the node cannot be rebooted; empty if it can."""
    loses_quorum: bool
    downtime: tuple[ServiceId, ...]

    def find_refusal(self, reboot: Reboot) -> str:
        """Return why a reboot must not include the node now, or "" if it may."""
        if self.obstacle:
            return self.obstacle
        if self.loses_quorum and not reboot.accepts_quorum_loss:
            return "the cluster would lose its quorum, which was not in the plan"
        unaccepted = self.list_unaccepted_downtime(reboot)
        return _describe_unplanned_downtime(unaccepted) if unaccepted else ""

    def list_unaccepted_downtime(self, reboot: Reboot) -> list[ServiceId]:
        """Return the services that would be down, although the reboot's request has not accepted that."""
        return [service for service in self.downtime if service not in reboot.accepted_downtime]


class Decision(Struct, frozen=True):
    """The new record, to commit if it has changed, and the actions that go with it."""

    reboot: Reboot
    moves: Sequence[Transaction] = ()
    """Requests to move tasks. Each may fail alone."""
    successor: NodeId | None = None
    """The voter that should take over the leadership."""


def plan_node(node: NodeId, survey: Survey, impact: ServerImpact) -> NodePlan:
    """Return the consequences of rebooting a node now."""
    report = survey.members[node].report
    voter_count = len(survey.voters)
    loses_quorum = node in survey.voters and voter_count - 1 < majority(voter_count)
    if report is NO_REPORT or not report.is_in_sync:
        obstacle = "its agent does not respond or has no contact with the leader"
    elif not survey.may_restart(node):
        obstacle = "another voter is down, so the cluster would lose its quorum: see 'swarmlet cluster voters'"
    else:
        obstacle = report.reboot_obstacle
    return NodePlan(obstacle, loses_quorum, impact.find_downtime(node, loses_quorum=loses_quorum))


def decide(reboot: Reboot, survey: Survey, inputs: ReconcileInput) -> Decision:
    """Return the next step of an active reboot."""
    assert reboot.node is not None
    if reboot.node not in survey.members or reboot.node not in inputs.state.nodes:
        return Decision(_end(reboot, failure=f"the node {reboot.node} was removed during its turn"))
    return _Turn(reboot, reboot.node, survey, inputs).decide()


def abort(reboot: Reboot) -> Reboot:
    """Return the record of an active reboot that must not reboot any further node."""
    aborted = reboot.model_copy(update={"is_aborted": True})
    # An order cannot be taken back, and the node's volumes must not fail over while it is away.
    return aborted if reboot.step.excuses_absence else _end(aborted)


def build_reboot_write(state: ClusterState, reboot: Reboot, reason: str) -> Transaction:
    """Return the transaction that stores a reboot, and marks only the node whose turn it is."""
    transaction = build_write(reboot, state.reboot, reason)
    for node, stored in state.nodes.items():
        step = reboot.step if node == reboot.node else RebootStep.WAITING
        if stored.value.reboot_step is not step:
            transaction = transaction.merge(stored.build_update(reboot_step=step))
    return transaction


def _describe_unplanned_downtime(services: Sequence[ServiceId]) -> str:
    return f"{', '.join(services)} would be down, which was not in the plan"


def _end(reboot: Reboot, failure: str = "") -> Reboot:
    return _begin_turn(reboot, None, reboot.step_started_at).model_copy(update={"failure": failure[:TEXT_CHARS_MAX]})


def _begin_turn(reboot: Reboot, node: NodeId | None, now: float) -> Reboot:
    return reboot.model_copy(
        update={
            "node": node,
            "step": RebootStep.WAITING,
            "step_started_at": now,
            "activity": "",
            "baseline": HealthBaseline(),
            "boot_id": "",
            "downtime": (),
            "healthy_since": None,
        }
    )


class _Turn:
    """One round of the decisions about the node whose turn it is."""

    def __init__(self, reboot: Reboot, node: NodeId, survey: Survey, inputs: ReconcileInput) -> None:
        self._reboot = reboot
        self._node = node
        self._name = survey.members[node].name
        self._report = survey.members[node].report
        self._survey = survey
        self._inputs = inputs
        self._state = inputs.state
        self._impact = ServerImpact(inputs)

    def decide(self) -> Decision:
        """Return the node's next step."""
        match self._reboot.step:
            case RebootStep.WAITING | RebootStep.EVACUATING:
                return self._prepare()
            case RebootStep.REBOOTING:
                return self._await_return()
            case RebootStep.RECOVERING:
                return self._await_health()

    def _prepare(self) -> Decision:
        """Check the cluster, empty the node, and give the order. These steps share one time limit."""
        reboot = self._reboot
        outcome = "could not be prepared"
        plan = plan_node(self._node, self._survey, self._impact)
        work = next(self._find_work_in_progress(), "")
        unaccepted = plan.list_unaccepted_downtime(reboot)
        tied_services = [service for service in unaccepted if self._impact.is_tied(service, self._node)]
        # Only work in progress, such as a move or a rollback, could still take these services off the node.
        if tied_services and not work:
            cause = _describe_unplanned_downtime(tied_services)
            return Decision(_end(reboot, failure=f"{self._name} was not rebooted, because {cause}"))
        # The node takes tasks again during such a wait, because the work that it waits for may need that.
        if obstacle := plan.obstacle or work or plan.find_refusal(reboot):
            return self._wait(obstacle, outcome, step=RebootStep.WAITING)
        if reboot.step is RebootStep.WAITING:
            baseline = measure_baseline(self._inputs, self._node)
            return self._wait("moving its tasks", outcome, step=RebootStep.EVACUATING, baseline=baseline)

        leaving_tasks = [task for task in self._impact.list_active_tasks(self._node) if self._is_leaving(task)]
        regressions = list(find_degraded_services(self._inputs, reboot.baseline))
        if leaving_tasks:
            decision = self._wait(self._describe_departure(leaving_tasks[0]), outcome)
            moves = self._request_moves(leaving_tasks, is_settled=not regressions) if decision.reboot.is_active else []
            return Decision(decision.reboot, moves)
        if regressions:
            return self._await_recovery(regressions, outcome)
        if address := next(self._find_floating_ips_to_move(), ""):
            return self._wait(f"moving the floating IP {address}", outcome)
        if name := next(self._find_names_to_leave(), ""):
            return self._wait(f"leaving the DNS records of {name}", outcome)

        ready_voters = self._survey.list_ready_voters(besides=self._node)
        if self._node == self._survey.leader and ready_voters:
            # A voter that needs no further reboot is preferred.
            successor = min(ready_voters, key=lambda voter: (voter in self._list_remaining_nodes(), voter))
            return Decision(self._wait("transferring leadership", outcome).reboot, successor=successor)
        return self._go_to(RebootStep.REBOOTING, "rebooting", boot_id=self._report.boot_id, downtime=plan.downtime)

    def _await_return(self) -> Decision:
        """Wait for the agent of a new boot. An agent that has merely restarted does not count."""
        report = self._report
        if report.boot_id == self._reboot.boot_id:
            outcome = "did not reboot"
            advice = "see 'journalctl -u swarmlet-reboot' there"
        elif report.boot_id and report.is_in_sync:
            return self._go_to(RebootStep.RECOVERING, "is back")
        else:
            outcome = "did not return"
            advice = "check its console"
        if self._is_overdue():
            return self._fail(outcome, advice)
        return Decision(self._reboot)

    def _await_health(self) -> Decision:
        """Wait until all has been healthy for `SETTLE_S`, and then begin the next node's turn."""
        reboot = self._reboot
        now = self._inputs.now
        if self._report.is_in_sync:
            regressions = list(find_regressions(self._inputs, self._node, reboot.baseline))
        else:
            regressions = [Regression("its agent does not respond")]
        if regressions:
            return self._await_recovery(regressions, "has rebooted, but the cluster did not recover")
        if reboot.healthy_since is None or reboot.healthy_since > now:
            return self._update("checking that all stays healthy", healthy_since=now)
        if now - reboot.healthy_since < SETTLE_S:
            return Decision(reboot)

        remaining_nodes = [] if reboot.is_aborted else self._list_remaining_nodes()
        reboot = reboot.model_copy(update={"rebooted": (*reboot.rebooted, self._node)})
        if remaining_nodes:
            return Decision(_begin_turn(reboot, remaining_nodes[0], now))
        # The last node was emptied, which may have left all replicas of a service on one host.
        rebalancing = plan_rebalance(self._inputs)
        return Decision(_end(reboot), [rebalancing.transaction] if rebalancing.moves else [])

    def _await_recovery(self, regressions: Sequence[Regression], outcome: str) -> Decision:
        """Wait for the step's time limit, and beyond it while the judge still awaits a start."""
        starts = [regression for regression in regressions if regression.is_starting]
        # The other regressions may follow from a slow start, as when a database is still recovering.
        if starts and self._is_overdue():
            return self._update(starts[0].description, healthy_since=None)
        return self._wait(regressions[0].description, outcome, healthy_since=None)

    def _list_remaining_nodes(self) -> list[NodeId]:
        """Return the nodes whose turn is still to come, except those that have been removed."""
        position = self._reboot.nodes.index(self._node)
        return [node for node in self._reboot.nodes[position + 1 :] if node in self._state.nodes]

    def _find_work_in_progress(self) -> Iterator[str]:
        """Yield a description of each deployment, volume operation and backup that a reboot could make fail."""
        state = self._state
        for stack, deployments in sorted(state.deployments.items()):
            for number, stored in deployments.items():
                status = stored.value.status
                if not status.is_outcome and status not in IDLE_STATUSES:
                    yield f"deployment {number} of {stack} is in progress"
        for stored_operation in state.volume_operations.values():
            operation = stored_operation.value
            # A deletion waits for absent nodes for any length of time.
            can_fail = not operation.is_finished and operation.kind is not OperationKind.DELETE
            if can_fail and self._node in (operation.source, operation.target):
                yield f"the {describe_operation(operation)} is in progress"
        for name, record in records_of(state).items():
            if record.value.run is not None:
                yield f"the backup of volume {name} is in progress"

    def _is_leaving(self, task: Task) -> bool:
        """Return whether the reboot waits for a task, because it will end or move."""
        if task.run or not task.may_start:
            return True
        return self._has_replacement(task) or self._impact.can_move(task)

    def _has_replacement(self, task: Task) -> bool:
        """Return whether another node has a task for the same replica. It may have taken the last room there."""
        if not task.slot:
            return False  # all tasks of a global service have slot 0
        others = (stored.value for stored in self._state.tasks_of(task.service))
        return any(other.slot == task.slot and other.node != task.node and other.may_start for other in others)

    def _describe_departure(self, task: Task) -> str:
        if task.run and task.may_start:
            return f"a run of {task.service} is in progress"
        leader = self._inputs.observed.nodes.get(self._survey.leader) if self._survey.leader else None
        problem = leader.problems.get(task.service) if leader else None
        return f"moving {task.service}: {problem.message}" if problem else f"moving {task.service}"

    def _request_moves(self, leaving_tasks: Sequence[Task], *, is_settled: bool) -> list[Transaction]:
        """Return the requests to move the tasks that have not been asked yet.

        A task that stops first moves alone, or another task could take its room after it has stopped.
        """
        replicas = [task for task in leaving_tasks if not task.run]
        unasked_tasks = [task for task in replicas if task.may_start and not task.relocate]
        chosen_tasks = [task for task in unasked_tasks if not self._impact.may_stop_first(task)]
        is_anything_moving = bool(chosen_tasks) or len(unasked_tasks) < len(replicas) or not is_settled
        if not is_anything_moving:
            chosen_tasks = unasked_tasks[:1]
        return [request_eviction(self._state.tasks[task.id], EVICTION_REASON) for task in chosen_tasks]

    def _find_floating_ips_to_move(self) -> Iterator[str]:
        """Yield the node's floating IPs that another node can hold, until one does."""
        observed = self._inputs.observed
        own_node = observed.nodes.get(self._node)
        for address in own_node.facts.vips if own_node and own_node.facts else ():
            standbys = observed.list_floating_ip_standbys(address, self._node)
            if standbys and not any(status.is_held for status in standbys):
                yield address

    def _find_names_to_leave(self) -> Iterator[str]:
        """Yield the names whose records are about to lose the node's address, or whose old ones may be cached."""
        now = self._inputs.now
        node = self._inputs.observed.nodes.get(self._node)
        # An address that nothing can replace stays in the records, which must not fail the reboot.
        if node is None or now - self._reboot.step_started_at > self._reboot.health_timeout_s / 2:
            return
        own_addresses = {node.address.host, *node.public_addresses}
        for name in (stored.value for stored in self._state.tables[DNS_NAMES].objects.values()):
            is_listed_with_others = own_addresses & set(name.addresses) and set(name.addresses) - own_addresses
            if (is_listed_with_others and not name.problem) or now < name.removed_at + RECORD_TTL_S:
                yield name.name

    def _is_overdue(self) -> bool:
        started_at = max(self._reboot.step_started_at, self._inputs.clock_jumped_at)
        return self._inputs.now - started_at > self._reboot.health_timeout_s

    def _wait(self, activity: str, outcome: str, /, **fields: FieldOf[Reboot]) -> Decision:
        """Return the decision to keep waiting, or to stop the reboot with `outcome` if the step is overdue."""
        return self._fail(outcome, activity) if self._is_overdue() else self._update(activity, **fields)

    def _fail(self, outcome: str, detail: str) -> Decision:
        limit = format_duration(self._reboot.health_timeout_s)
        return Decision(_end(self._reboot, failure=f"{self._name} {outcome} within {limit} ({detail})"))

    def _go_to(self, step: RebootStep, activity: str, /, **fields: FieldOf[Reboot]) -> Decision:
        return self._update(activity, step=step, step_started_at=self._inputs.now, **fields)

    def _update(self, activity: str, /, **fields: FieldOf[Reboot]) -> Decision:
        text = f"{self._name}: {activity}"[:TEXT_CHARS_MAX]
        return Decision(self._reboot.model_copy(update={"activity": text, **fields}))
