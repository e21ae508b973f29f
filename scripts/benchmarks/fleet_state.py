"""A synthetic cluster for `benchmarks.fleet`: the real store and controllers, and nodes that comply instantly."""

from msgspec.structs import replace

from swarmlet.cluster.raft.state_machine import ClusterStateReplica
from swarmlet.cluster.store import Store
from swarmlet.model.identity import NodeIdentity, NodeRole, PublicKeys
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import (
    Address,
    Endpoint,
    Health,
    Liveness,
    NodeFacts,
    ObservedNode,
    ObservedState,
    Phase,
    TaskStatus,
)
from swarmlet.model.releases.features import FEATURE_LEVEL, FeatureLevel
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.spec import PublishedPort, Resources, ServiceSpec, StackSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write, put
from swarmlet.workloads.controllers.incremental import IncrementalReconciler
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks import commands as stacks

MIB = 1024 * 1024
SERVICES_PER_STACK = 10
TASKS_PER_SERVICE = 20
PORT = 8080
FIRST_PUBLISHED = 10_000
SETTLED_AFTER_MAX = 100


class Fleet:
    def __init__(self, nodes: int, tasks: int) -> None:
        self.now = 1_000_000.0
        self.store = Store()
        self._replica = ClusterStateReplica(self.store)
        self._index = 0
        self.nodes = {node.id: node for node in (_node(number, tasks // nodes) for number in range(nodes))}
        self.commit(Transaction((), (put(FEATURE_LEVEL, FeatureLevel(level=SUPPORTED_LEVEL)),), reason="begin"))
        for node in self.nodes.values():
            keys = PublicKeys(signing="", wrapping="")
            self.commit(build_write(NodeIdentity(node=node.id, name=node.name, role=NodeRole.VOTER, keys=keys), None))
        for number in range(tasks // TASKS_PER_SERVICE // SERVICES_PER_STACK):
            self.commit(stacks.build_deploy(self.state, _stack(number), self.now))
        self._settle()

    @property
    def state(self) -> ClusterState:
        return self._replica.state

    @property
    def observed(self) -> ObservedState:
        return ObservedState(dict(self.nodes))

    def restarted(self, task: Task, restarts: int) -> None:
        """Report that a task has restarted and now listens on another port."""
        node = self.nodes[task.node]
        status = node.tasks[task.id]
        endpoints = tuple(each.model_copy(update={"port": 20_000 + restarts}) for each in status.endpoints)
        after = status.model_copy(update={"restarts": restarts, "endpoints": endpoints})
        self.nodes[task.node] = replace(node, tasks={**node.tasks, task.id: after})

    def stop(self, task: Task) -> None:
        """Stop a task as if on request."""
        stopped = {"desired": DesiredTaskState.STOP, "stopped_at": self.now, "stop_reason": "benchmark"}
        self.commit(Transaction((), (put(task.key, task.model_copy(update=stopped)),), reason="stop a task"))

    @property
    def situation(self) -> ReconcileInput:
        return ReconcileInput(self.state, self.observed, self.now)

    def commit(self, *transactions: Transaction) -> None:
        for transaction in transactions:
            before = self.store.revision
            self._index += 1
            result = self.store.apply(self._index, transaction)
            assert result.succeeded, transaction.reason
            self._replica.apply_changes(self.store.changes_since(before))

    def _settle(self) -> None:
        passes = IncrementalReconciler()
        for _ in range(SETTLED_AFTER_MAX):
            outcome = passes.run_pass(self.situation)
            if not outcome.transactions and outcome.wake_at is None:
                return
            self.commit(*outcome.transactions)
            for id_, node in self.nodes.items():
                running = [task for task in self.state.tasks_on(id_) if task.desired is DesiredTaskState.RUN]
                statuses = {task.id: node.tasks.get(task.id) or _status(task, self.now) for task in running}
                self.nodes[id_] = replace(node, tasks=statuses)
            self.now += 10
        raise AssertionError(f"the fleet has not settled after {SETTLED_AFTER_MAX} passes")


def _node(number: int, tasks: int) -> ObservedNode:
    name = f"node{number:04}"
    facts = NodeFacts(name=name, version="0", runtime="none", cpus=tasks, memory_bytes=2 * tasks * 64 * MIB)
    return ObservedNode(NodeId(name), name, Address("10.0.0.1", 8421), Liveness.ALIVE, facts, level=SUPPORTED_LEVEL)


def _stack(number: int) -> StackSpec:
    services = {}
    for place in range(SERVICES_PER_STACK):
        published = PublishedPort(target=PORT, published=FIRST_PUBLISHED + number * SERVICES_PER_STACK + place)
        template = TaskTemplate(image="app:1", reservations=Resources(memory_bytes=64 * MIB), ports=(published,))
        services[f"s{place}"] = ServiceSpec(name=f"s{place}", template=template, replicas=TASKS_PER_SERVICE)
    return StackSpec(name=f"stack{number:04}", services=services)


def _status(task: Task, now: float) -> TaskStatus:
    return TaskStatus(
        task=task.id,
        service=task.service,
        revision=task.revision,
        phase=Phase.RUNNING,
        health=Health.HEALTHY,
        endpoints=(Endpoint(target_port=PORT, host="127.0.0.1", port=20_000),),
        changed_at=now,
    )
