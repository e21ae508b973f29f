"""A dry run: what would become of a transaction, played to its end on a copy of the agreed state. Nothing is done.

Rules:
- No second truth: the transaction is the one that would be committed, and the leader's own `reconcile` decides, pass by
  pass, as it would. Only the nodes are imagined, as one would wish them: each task that they are given is ready at the
  next pass, each that is to stop is gone, and one that others wait for ends well. What has ended stays ended; who is
  dead does nothing.
- Time jumps to the moment for which a controller waits (a delay, a canary's step), never further than `HORIZON_S`.
- It ends when the watched services are as declared, or when nothing moves any more, or when the leader would take the
  deploy back; then the controllers' own problems say what is in the way. Both passes and time are bounded.

Decision record 0060.
"""

from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct, field
from msgspec.structs import replace

from swarmlet.model.frozen import decode
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.objects import SERVICES, TASKS, Desired, NodeStatus, Service, Task
from swarmlet.model.observed import Health, Liveness, ObservedNode, ObservedState, Phase, ServiceProblem, TaskStatus
from swarmlet.model.revisions import ROLLOUTS, Rollout
from swarmlet.model.service.job import RunState, TaskOutcome
from swarmlet.model.spec import Mode
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Put, Transaction
from swarmlet.workloads.controllers.dependencies import deployed_run, init_services
from swarmlet.workloads.controllers.isolation import isolated
from swarmlet.workloads.controllers.outcome import Outcome, Situation
from swarmlet.workloads.controllers.reconcile import reconcile

PASSES_MAX = 500
"""A rollout of a thousand tasks one by one is seen to its middle; more would take too long to wait for."""
HORIZON_S = 24 * 3_600.0
PASS_S = 1.0
"""How much time is taken to pass between two passes: ages of tasks decide some things."""


class DryRun(Struct):
    before: ClusterState
    after: ClusterState
    created: dict[TaskId, Task] = field(default_factory=dict)
    """In the order of their making."""
    stopped: dict[TaskId, Task] = field(default_factory=dict)
    """Those there were before: as they are told to stop, with the reason; or, for tasks that are forgotten with their
    node, as they were."""
    problems: Mapping[ServiceId, ServiceProblem] = field(default_factory=dict)
    """At the end: what is still in the way."""
    settled: bool = False
    """The watched services are as declared; else they wait for something, or the play was too long."""
    cut_short: bool = False
    """It was too long, and nothing is in the watched services' way as far as it went."""
    passes: int = 0

    def apply(self, transaction: Transaction) -> None:
        """What the store would do, all of whose comparisons hold here: nobody else writes to the copy."""
        revision = self.after.revision + 1
        for operation in transaction.operations:
            name = TaskId(operation.key.removeprefix(TASKS))
            before = self.after.tasks.get(name)
            if isinstance(operation, Put):
                self.after.put(operation.key, operation.value, revision)
            else:
                self.after.delete(operation.key, revision)
            if operation.key == TASKS + name:
                self._record(name, before.value if before else None)

    def _record(self, task: TaskId, before: Task | None) -> None:
        found = self.after.tasks.get(task)
        if before is None and found is not None:
            self.created[task] = found.value
        elif before is not None and before.desired is Desired.RUN and task in self.before.tasks:
            if found is None:
                self.stopped[task] = before
            elif found.value.desired is Desired.STOP:
                self.stopped[task] = found.value

    @property
    def moved(self) -> dict[TaskId, Task]:
        """All that start or stop."""
        return self.created | self.stopped

    @property
    def staying(self) -> dict[TaskId, Task]:
        """The created ones that are to run in the end, or have done a job's work: a rollout may make and stop some."""
        found = [self.after.tasks[task].value for task in self.created if task in self.after.tasks]
        done = TaskOutcome.SUCCEEDED
        return {each.id: each for each in found if each.desired is Desired.RUN or each.outcome is done}


def simulate(
    state: ClusterState,
    observed: ObservedState,
    transaction: Transaction | None,
    watched: Collection[ServiceId],
    now: float,
    voters: Collection[NodeId] = (),
) -> DryRun:
    """Play `transaction` (None: no change) until the watched services are as declared. `state` stays as it is."""
    played = DryRun(before=state, after=state.copy())
    if transaction is not None:
        played.apply(transaction)
    end = now + HORIZON_S
    for played.passes in range(1, PASSES_MAX + 1):
        outcome = _reconcile(played.after, observed, now, voters)
        failed = _taken_back(played, outcome.transactions, watched)
        if failed:
            played.problems = {**played.problems, **failed}
            break
        for each in outcome.transactions:
            played.apply(each)
        played.problems = outcome.problems
        jobs = {id_ for id_, each in played.after.services.items() if each.value.spec.job is not None}
        imagined = obey(played.after, observed, jobs | init_services(played.after), now)
        is_quiet = not outcome.transactions and imagined == observed
        observed = imagined
        played.settled = is_quiet and all(_as_declared(played, service) for service in watched)
        if played.settled:
            break
        if not is_quiet:
            now += PASS_S
        elif outcome.wake_at is None or outcome.wake_at > end:
            break
        else:
            now = outcome.wake_at
    else:
        played.cut_short = played.problems.keys().isdisjoint(watched)
    return played


def _reconcile(state: ClusterState, observed: ObservedState, now: float, voters: Collection[NodeId]) -> Outcome:
    down = frozenset(id_ for id_, node in state.nodes.items() if node.value.status is NodeStatus.DOWN)
    situation = Situation(state, observed, now, gone=down, voters=frozenset(voters))
    return isolated(lambda aside: reconcile(replace(situation, aside=aside)))


def _taken_back(
    played: DryRun, transactions: Iterable[Transaction], watched: Collection[ServiceId]
) -> dict[ServiceId, ServiceProblem]:
    """Of the watched services those that the controllers would make another revision again: what was in the way."""
    puts = {each.key: each.value for done in transactions for each in done.operations if isinstance(each, Put)}
    failed = {}
    for service in watched:
        known = played.after.services.get(service)
        key, rollout = SERVICES + service, ROLLOUTS + service
        if known and key in puts and decode(Service, puts[key]).revision != known.value.revision:
            why = decode(Rollout, puts[rollout]).reason if rollout in puts else ""
            problem = played.problems.get(service) or ServiceProblem(service=service, message="")
            message = f"{problem.message}; then it would be rolled back: {why}".removeprefix("; ").removesuffix(": ")
            failed[service] = problem.model_copy(update={"message": message})
    return failed


def _as_declared(played: DryRun, service: ServiceId) -> bool:
    """As many tasks of the service's revision as wanted are to run, and no others. Of a global one, the controller
    says what is missing."""
    found = played.after.services.get(service)
    running = [each.value for each in played.after.tasks_of(service) if each.value.desired is Desired.RUN]
    if found is None:
        return not running
    spec = found.value.spec
    if spec.job is not None:
        run = deployed_run(played.after, found.value)
        return bool(spec.job.schedule) or (run is not None and run.state is RunState.SUCCEEDED)
    is_complete = (
        service not in played.problems
        if spec.mode is Mode.GLOBAL
        else len(running) == played.after.replicas_of(found.value)
    )
    return is_complete and all(task.revision == found.value.revision for task in running)


def obey(state: ClusterState, observed: ObservedState, completing: Collection[ServiceId], now: float) -> ObservedState:
    """What is observed once every living node has done what is agreed. `completing`: services whose tasks end well."""
    nodes = {id_: _obeyed(node, state.tasks_on(id_), completing, now) for id_, node in observed.nodes.items()}
    return replace(observed, nodes=nodes)


def _obeyed(node: ObservedNode, tasks: list[Task], completing: Collection[ServiceId], now: float) -> ObservedNode:
    if node.liveness is not Liveness.ALIVE:
        return node
    statuses: Mapping[TaskId, TaskStatus] = {
        task.id: _status(task, node.tasks.get(task.id), task.service in completing, now) for task in tasks
    }
    return node if statuses == node.tasks else replace(node, tasks=statuses)


def _status(task: Task, known: TaskStatus | None, completes: bool, now: float) -> TaskStatus:
    phase, health, code = Phase.RUNNING, Health.HEALTHY, None
    if task.desired is Desired.STOP:
        phase, health = Phase.STOPPED, Health.UNKNOWN
    elif known is not None and known.phase is Phase.EXITED:
        return known
    elif completes:
        phase, health, code = Phase.EXITED, Health.UNKNOWN, 0
    if known is not None and (known.phase, known.health) == (phase, health):
        return known
    of = {"task": task.id, "service": task.service, "revision": task.revision}
    return TaskStatus(**of, phase=phase, health=health, exit_code=code, changed_at=now)
