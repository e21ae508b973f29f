"""Builders for controller tests: objects, observed state and a fake cluster.

`FakeCluster` keeps the committed state in a real `Store` and simulates the nodes: they act on their assigned tasks and
publish statuses, one step at a time, under the test's control.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import ClassVar, Self

import pytest
from msgspec.structs import replace

from swarmlet.cluster.raft.write_gate import prepare_transaction
from swarmlet.cluster.store import Store, check_transaction, encode_transaction
from swarmlet.features.deployments.core.progress import advance_deployments
from swarmlet.model.exclusive import NO_LEASES, ExclusiveTaskLeases
from swarmlet.model.frozen import encode
from swarmlet.model.identity import NodeIdentity, NodeRole, PublicKeys
from swarmlet.model.ids import NodeId, ServiceId, TaskId
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import (
    Address,
    Health,
    Liveness,
    NodeFacts,
    NodeProblems,
    NodeUsage,
    ObservedNode,
    ObservedState,
    Phase,
    TaskStatus,
)
from swarmlet.model.policy import CLUSTER_SCOPE, SecurityLevel, SecurityPolicy
from swarmlet.model.releases.features import FEATURE_LEVEL, FeatureLevel
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.service.rollout import RolloutPolicy
from swarmlet.model.spec import (
    DependencyCondition,
    PublishedPort,
    Resources,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskTemplate,
)
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Delete, Put, Transaction
from swarmlet.model.volume_claims import unassigned_host_paths
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers import ReconcileResult
from swarmlet.workloads.controllers.convergence import awaits_stack_rollback
from swarmlet.workloads.controllers.incremental import IncrementalReconciler
from swarmlet.workloads.controllers.isolation import ServiceFault, run_with_fault_isolation
from swarmlet.workloads.controllers.outcome import ControllerSettings, ReconcileInput
from swarmlet.workloads.controllers.reconcile import reconcile
from swarmlet.workloads.controllers.stacks import commands as stacks_controller
from swarmlet.workloads.controllers.volumes.provisioning import build_provisioning

MIB = 1024 * 1024
START = 1_000_000.0
NO_KEYS = PublicKeys(signing="", wrapping="")
AS_USUAL = RolloutPolicy()
WITHOUT_WAIT = ControllerSettings(replace_after_s=0)
"""Lost tasks are replaced at once. The wait is tested in `services/test_silence.py`."""
HAS_A_CONTAINER_THAT_RUNS = (Phase.STARTING, Phase.RUNNING)


def a_template(version: str = "1", memory_mib: int = 0, cpus: float = 0, ports: Iterable[int] = ()) -> TaskTemplate:
    return TaskTemplate(
        image=f"web:{version}",
        reservations=Resources(memory_bytes=memory_mib * MIB, cpus=cpus),
        ports=tuple(PublishedPort(target=80, published=port) for port in ports),
    )


def a_service(
    name: str = "app",
    replicas: int = 1,
    template: TaskTemplate | None = None,
    mode: ServiceMode = ServiceMode.REPLICATED,
    depends_on: dict[str, DependencyCondition] | None = None,
    rollout: RolloutPolicy = AS_USUAL,
) -> ServiceSpec:
    return ServiceSpec(
        name=name,
        template=template or a_template(),
        mode=mode,
        replicas=replicas,
        depends_on=depends_on or {},
        rollout=rollout,
    )


def a_stack(*services: ServiceSpec, name: str = "web") -> StackSpec:
    return StackSpec(name=name, services={service.name: service for service in services})


def facts(name: str, cpus: float = 4, memory_mib: int = 4096) -> NodeFacts:
    return NodeFacts(name=name, version="0", runtime="fake", cpus=cpus, memory_bytes=memory_mib * MIB)


def an_observed_node(
    name: str,
    liveness: Liveness = Liveness.ALIVE,
    cpus: float = 4,
    memory_mib: int = 4096,
    level: int = SUPPORTED_LEVEL,
) -> ObservedNode:
    return ObservedNode(
        id=NodeId(name),
        name=name,
        address=Address("10.0.0.1", 8421),
        liveness=liveness,
        facts=facts(name, cpus, memory_mib),
        tasks={},
        level=level,
    )


APP = ServiceId("web.app")


@contextmanager
def assert_refused(*rules: str, match: str | None = None) -> Iterator[None]:
    """Assert that the block is rejected by exactly these rules."""
    with pytest.raises(AdmissionError, match=match) as caught:
        yield
    assert [refusal.rule for refusal in caught.value.refusals] == [*rules]


@dataclass
class FakeCluster:
    store: Store = field(default_factory=Store)
    nodes: dict[NodeId, ObservedNode] = field(default_factory=dict)
    strangers: set[NodeId] = field(default_factory=set)
    """Observed nodes without an identity. All others are voters unless the store says otherwise."""
    usage: dict[NodeId, NodeUsage] = field(default_factory=dict)
    now: float = START
    bad_images: set[str] = field(default_factory=set)
    """Images whose tasks never become ready."""
    restarts_of_bad: int = 1
    """The restart count reported for tasks of `bad_images`."""
    doubted: set[NodeId] = field(default_factory=set)
    """Nodes whose failure no majority of voters confirms, whatever this leader observes."""
    gone: set[NodeId] = field(default_factory=set)
    """Nodes whose failure a majority confirms, in addition to those this leader sees as dead."""
    hosts_there: set[NodeId] = field(default_factory=set)
    """Failed nodes whose host is still up and only the agent is down."""
    device_paths: dict[NodeId, list[str]] = field(default_factory=dict)
    """The listing of /dev that each node reports."""
    filled_paths: set[tuple[str, str]] = field(default_factory=set)
    """The (node, host path) pairs that have content."""
    image_volumes: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The VOLUME targets of each image."""
    leapt_at: float = 0.0
    unused_s: dict[ServiceId, float] = field(default_factory=dict)
    """Idle time of each scale-to-zero service."""
    settings: ControllerSettings = WITHOUT_WAIT
    level: int = SUPPORTED_LEVEL
    """The initial feature level. A level in the store overrides it."""
    is_privileged: bool = True
    """If false, the `baseline` policy applies, as in a new cluster."""
    drives_deployments: ClassVar[bool] = False
    """Whether the test calls `advance_deployments` itself."""
    refused: list[Transaction] = field(default_factory=list)
    logged_bytes: int = 0
    """The total encoded size of all transactions."""
    _index: int = 0
    _known: tuple[Store, int, ClusterState] | None = None
    _passes: IncrementalReconciler = field(default_factory=IncrementalReconciler)
    partial_passes: int = 0
    """How many calls of `decide` needed only an incremental pass."""

    @classmethod
    def of(cls, *names: str, memory_mib: int = 4096) -> Self:
        cluster = cls()
        for name in names:
            cluster.add_node(name, memory_mib)
        return cluster

    # Reading

    @property
    def state(self) -> ClusterState:
        """A copy of the state. Unchanged objects keep their identity between calls, as on a real node."""
        if self._known is None or self._known[0] is not self.store or self._known[1] != self.level:
            agreed = [(FEATURE_LEVEL, encode(FeatureLevel(level=self.level)), 0)]
            if self.is_privileged:
                policy = SecurityPolicy(scope=CLUSTER_SCOPE, level=SecurityLevel.PRIVILEGED)
                agreed.append((policy.key, encode(policy), 0))
            objects = ((stored.key, stored.value, stored.modified_revision) for stored in self.store.scan(""))
            self._known = self.store, self.level, ClusterState.from_entries([*agreed, *objects], self.store.revision)
        known = self._known[2]
        for change in self.store.changes_since(known.revision) if known.revision < self.store.revision else ():
            if change.value is None:
                known.delete(change.key, change.revision)
            else:
                known.put(change.key, change.value, change.revision)
        for id_ in self.nodes.keys() - known.identities.keys() - self.strangers:
            joined = NodeIdentity(node=id_, name=self.nodes[id_].name, role=NodeRole.VOTER, keys=NO_KEYS)
            known.put(joined.key, encode(joined), 0)
        return known.copy()

    @property
    def observed(self) -> ObservedState:
        return ObservedState(dict(self.nodes), dict(self.usage))

    def tasks(self, service: ServiceId = APP) -> list[Task]:
        found = [stored.value for stored in self.state.tasks.values() if stored.value.service == service]
        return sorted(found, key=lambda task: (task.created_at, task.slot, task.id))

    def running(self, service: ServiceId = APP) -> list[Task]:
        return [task for task in self.tasks(service) if task.desired is DesiredTaskState.RUN]

    def ready(self, service: ServiceId = APP) -> list[Task]:
        return [task for task in self.running(service) if self.is_ready(task)]

    def is_ready(self, task: Task) -> bool:
        status = self.observed.status_of(task)
        return status is not None and status.ready and self.nodes[task.node].liveness is Liveness.ALIVE

    def status(self, task: Task) -> TaskStatus | None:
        return self.observed.status_of(task)

    # Simulated leader

    def leap(self, by_s: float) -> None:
        """Simulate a jump of all clocks that the leader has detected."""
        self.now = self.leapt_at = self.now + by_s

    def decide(self, listening_since: float | None = None, leases: ExclusiveTaskLeases = NO_LEASES) -> ReconcileResult:
        dead = {id_ for id_, node in self.nodes.items() if node.liveness is Liveness.DEAD}
        inputs = ReconcileInput(
            self.state,
            self.observed,
            self.now,
            failed_nodes=frozenset((dead | self.gone) - self.doubted),
            hosts_without_agent=frozenset(self.hosts_there),
            listening_since=listening_since,
            leases=leases,
            settings=self.settings,
            idle_s=self.unused_s,
            clock_jumped_at=self.leapt_at,
        )
        attempts: list[ReconcileInput] = []

        def attempt(quarantined: Mapping[ServiceId, str]) -> ReconcileResult:
            attempts.append(replace(inputs, quarantined=quarantined))
            return reconcile(attempts[-1])

        whole = run_with_fault_isolation(attempt)
        self._compare(attempts, whole)
        return whole

    def _compare(self, attempts: Iterable[ReconcileInput], whole: ReconcileResult) -> None:
        """Assert that an incremental pass matches the full pass, even after a failed attempt."""
        part = None
        for inputs in attempts:
            with suppress(ServiceFault):
                part = self._passes.try_incremental_pass(inputs)
                if part is None:
                    self._passes.run_full_pass(inputs)
        if part is None:
            return
        self.partial_passes += 1
        assert (part.node_transactions, part.service_transactions, part.independent_transactions) == (
            whole.node_transactions,
            whole.service_transactions,
            whole.independent_transactions,
        )
        assert part.problems == whole.problems
        assert whole.wake_at is None or (part.wake_at is not None and part.wake_at <= whole.wake_at)

    def commit(self, transaction: Transaction) -> bool:
        transaction = prepare_transaction(transaction, self.state, self.store)
        body = encode_transaction(transaction)
        check_transaction(transaction, len(body))
        self.logged_bytes += len(body)
        self._index += 1
        result = self.store.apply(self._index, transaction)
        if not result.succeeded:
            self.refused.append(transaction)
        return result.succeeded

    def reconcile(self) -> ReconcileResult:
        outcome = self.decide()
        for transaction in outcome.transactions:
            assert self.commit(transaction), f"refused: {transaction.reason}"
        if not self.drives_deployments:
            self.undo_failed_deployments()
        return outcome

    def undo_failed_deployments(self) -> bool:
        """Let the leader's real work on deployments roll back the stacks whose rollouts have paused for that."""
        state = self.state
        paused = [stored.value for stored in state.rollouts.values() if stored.value.is_paused_by_failure]
        pairs = [
            (state.services[rollout.service].value, rollout) for rollout in paused if rollout.service in state.services
        ]
        if not any(awaits_stack_rollback(state, service, rollout) for service, rollout in pairs):
            return False
        for _step in ("decide", "roll back"):
            decisions = advance_deployments(ReconcileInput(self.state, self.observed, self.now))
            assert not decisions.faults and all(map(self.commit, decisions.transactions))
        return True

    def forget_earlier_deployments(self) -> None:
        """Leave the stacks nothing to return to, so that each failed service goes back by itself."""
        state = self.state
        for stack, history in state.deployments.items():
            for number, stored in history.items():
                assert number == state.stacks[stack].value.deployment or self.commit(stored.build_delete())

    def deploy(self, spec: StackSpec) -> None:
        assert self.commit(stacks_controller.build_deploy(self.state, spec, self.now))

    def settle(self, rounds_max: int = 200) -> ReconcileResult:
        """Alternate leader and node steps until neither has anything to do."""
        for _ in range(rounds_max):
            outcome = self.reconcile()
            if not self.nodes_act() and not outcome.transactions:
                return outcome
            self.now += 1
        raise AssertionError(f"not settled after {rounds_max} rounds")

    # Simulated nodes

    def add_node(self, name: str, memory_mib: int = 4096) -> None:
        self.nodes[NodeId(name)] = an_observed_node(name, memory_mib=memory_mib)

    def set_liveness(self, name: str, liveness: Liveness) -> None:
        self.nodes[NodeId(name)] = replace(self.nodes[NodeId(name)], liveness=liveness)

    def fill_disks(self, *names: str) -> None:
        """Mark the disks of these nodes as full, so that no task starts there, and all others as healthy."""
        for id_, node in self.nodes.items():
            self.nodes[id_] = replace(node, node_problems=NodeProblems(disk_failed=id_ in names))

    def publish(self, task: Task, phase: Phase, health: Health = Health.UNKNOWN, **more: object) -> None:
        node = self.nodes[task.node]
        before = self.status(task)
        unchanged = before is not None and (before.phase, before.health) == (phase, health)
        changed_at = before.changed_at if before is not None and unchanged else self.now
        status = TaskStatus.model_validate(
            {
                "task": task.id,
                "service": task.service,
                "revision": task.revision,
                "phase": phase,
                "health": health,
                "changed_at": changed_at,
                "resumptions": task.resumptions,
                **more,
            }
        )
        self.nodes[task.node] = replace(node, tasks={**node.tasks, task.id: status})

    def forget_statuses(self) -> None:
        """Drop all task statuses, as for a leader that has not received them yet."""
        self.nodes = {id_: replace(node, tasks={}) for id_, node in self.nodes.items()}

    def nodes_act(self, only: Iterable[TaskId] | None = None) -> bool:
        """Advance each task on every live node by one step. Return whether any status changed."""
        before = dict(self.nodes)
        state = self.state
        chosen, paths = set(state.tasks if only is None else only), unassigned_host_paths(state)
        for node in before.values():
            if node.liveness not in (Liveness.ALIVE, Liveness.SUSPECT):
                continue
            known = {task.id for task in state.tasks_on(node.id)}
            kept = {id_: status for id_, status in self.nodes[node.id].tasks.items() if id_ in known}
            answers = {path: (node.id, path) in self.filled_paths for path in paths}
            answers |= dict.fromkeys(self.device_paths.get(node.id, ()), True)
            self.nodes[node.id] = replace(self.nodes[node.id], tasks=kept, host_paths=answers)
            for task in state.tasks_on(node.id):
                if task.id in chosen:
                    self._advance(task)
        return before != self.nodes

    def provision(self, task: Task) -> bool:
        """Provision a task's volumes as its node would. Return whether its container may be created."""
        targets = self.image_volumes.get(task.template.image, ())
        try:
            while (task.volumes or targets) and (
                step := build_provisioning(self.state, task.node, task.id, self.now, targets)
            ).operations:
                assert self.commit(step)
        except AdmissionError:
            return False
        return True

    def _advance(self, task: Task) -> None:
        status = self.observed.status_of(task)
        phase = status.phase if status else None
        if task.desired is DesiredTaskState.STOP:
            self.publish(task, Phase.STOPPING if phase in HAS_A_CONTAINER_THAT_RUNS else Phase.STOPPED)
        elif phase in (None, Phase.PENDING) and self.nodes[task.node].node_problems.disk_failed:
            self.publish(task, Phase.PENDING, message="no space left on device", never_ready=True)
        elif image_name_hash(task.template.image) in self.nodes[task.node].node_problems.damaged_images:
            self.publish(task, Phase.PENDING, message="Podman is damaged", is_engine_damaged=True, never_ready=True)
        elif phase in (None, Phase.PENDING):
            self.publish(task, Phase.STARTING if self.provision(task) else Phase.PENDING)
        elif task.template.image in self.bad_images:
            self.publish(task, Phase.BACKOFF, message="exits at once", restarts=self.restarts_of_bad)
        elif phase is not Phase.EXITED:
            self.publish(task, Phase.RUNNING, Health.HEALTHY)


def run_pass(reconciler: IncrementalReconciler, inputs: ReconcileInput) -> ReconcileResult:
    """Run an incremental reconcile pass if possible, otherwise a full one."""
    return reconciler.try_incremental_pass(inputs) or reconciler.run_full_pass(inputs)


def put_keys(transaction: Transaction) -> list[str]:
    return [operation.key for operation in transaction.operations if isinstance(operation, Put)]


def deleted_keys(transaction: Transaction) -> list[str]:
    return [operation.key for operation in transaction.operations if isinstance(operation, Delete)]
