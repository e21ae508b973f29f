"""An event-driven cluster around the real autoscaler, controllers, scheduler and store, with the safety invariants.

It models the nodes and the autoscaler's shell. The invariants are judged on the provider's truth, not on the records.
"""

from collections.abc import Callable
from functools import partial
from heapq import heappop
from math import inf
from random import Random

from msgspec.structs import replace

from swarmlet.cluster.raft.write_gate import prepare_transaction
from swarmlet.cluster.store import Store, check_transaction
from swarmlet.features.machines.providers.interface import ProviderRefused
from swarmlet.features.pools.core import Autoscaler, Decision, DeleteServer, ListServers, ProblemKind, Purchase
from swarmlet.model.authority import JOIN_TOKENS, JoinToken
from swarmlet.model.identity import IDENTITIES, NodeIdentity, NodeRole
from swarmlet.model.ids import NodeId
from swarmlet.model.images import ImageBlob
from swarmlet.model.machines import Machine, MachineOffer, MachineState, NodePool, ProviderKind
from swarmlet.model.objects import NODES, SERVICES, DesiredTaskState, Task
from swarmlet.model.observed import Health, Liveness, NodeConnectivity, ObservedNode, ObservedState, Phase, TaskStatus
from swarmlet.model.releases.features import FeatureLevel
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.service.job import JOB_RUNS
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.model.volumes import VOLUMES
from swarmlet.workloads.controllers.outcome import ControllerSettings, ReconcileInput
from swarmlet.workloads.controllers.reconcile import reconcile
from swarmlet.workloads.controllers.stacks.commands import build_deploy
from swarmlet.workloads.controllers.volumes.provisioning import build_provisioning
from tests.features.pools.core.cloud import Cloud, Timeline, TrueServer, Violation
from tests.workloads.controllers.controllers_builders import NO_KEYS, a_stack, an_observed_node

GIB = 1 << 30
SMALL = MachineOffer(size="small", location="a", cpus=2, memory_bytes=2 * GIB, hourly_cost=1.0)
MEDIUM = MachineOffer(size="medium", location="a", cpus=2, memory_bytes=4 * GIB, hourly_cost=2.0)
LARGE = MachineOffer(size="large", location="b", cpus=4, memory_bytes=8 * GIB, hourly_cost=6.0)
VOTER = NodeId("voter")
SETTINGS = ControllerSettings(dead_kept_s=0.0)
STEPS_AT_ONCE_MAX = 300


class World:
    """A cluster with one small voter, whose pools buy from a modelled cloud."""

    def __init__(self, seed: int = 0) -> None:
        self.rng, self.time = Random(seed), Timeline()
        self.cloud = Cloud(self.time, self.rng, self._on_created, self._on_deleted)
        self.store, self.state = Store(), ClusterState()
        self.nodes: dict[NodeId, ObservedNode] = {}
        self.decisions: tuple[Decision, ...] = ()
        self.purchases: list[Machine] = []
        self.memory_share = 0.95
        """The part of the advertised memory that a server really has."""
        self.connectivity = NodeConnectivity()
        """The connectivity that new nodes report."""
        self.frozen_tasks = False
        """Tasks do not stop when they are told to."""
        self.disturbed_at = -inf
        """The last time that demand, a pool or a node's health changed."""
        self._secrets: dict[str, str] = {}
        self._pool_history: list[tuple[float, NodePool]] = []
        self._shrunk_at = -inf
        self._listed_at: dict[tuple[Autoscaler, str], float] = {}
        self._reconcile_at = self._decide_at = inf
        self.change_leader()
        self.commit(build_write(FeatureLevel(level=SUPPORTED_LEVEL), None))
        self.add_node(VOTER, NodeRole.VOTER, memory_mib=512)

    @property
    def inputs(self) -> ReconcileInput:
        dead = frozenset(id_ for id_, node in self.nodes.items() if node.liveness is Liveness.DEAD)
        observed = ObservedState(dict(self.nodes))
        return ReconcileInput(self.state, observed, self.time.now, dead, voters=frozenset({VOTER}), settings=SETTINGS)

    @property
    def machines(self) -> list[Machine]:
        return [stored.value for stored in self.state.machines.values()]

    @property
    def pending(self) -> int:
        problems = self.nodes[VOTER].problems.values()
        return sum(tasks.count for problem in problems for tasks in problem.unplaceable)

    def explain(self, problem: ProblemKind | None = None) -> str:
        return "\n".join(decision.message for decision in self.decisions if problem in (None, decision.problem))

    # Changes from outside

    def commit(self, transaction: Transaction) -> bool:
        transaction = prepare_transaction(transaction, self.state, self.store)
        check_transaction(transaction)
        self._decide_at = self.time.now
        if not self.store.apply(self.store.applied_index + 1, transaction).succeeded:
            return False
        for change in self.store.last_changes:
            if change.value is None:
                self.state.delete(change.key, change.revision)
            else:
                self.state.put(change.key, change.value, change.revision)
            if change.key.startswith((NODES, SERVICES, IDENTITIES, VOLUMES, JOB_RUNS)):
                self._reconcile_at = self.time.now
        for id_ in [id_ for id_ in self.nodes if not self.state.role_of(id_)]:
            del self.nodes[id_]
        return True

    def save_pool(self, name: str = "pool", **fields: object) -> None:
        stored = self.state.node_pools.get(name)
        default = NodePool(name=name, provider=ProviderKind.COMMAND, offers=(SMALL, MEDIUM, LARGE), max_count=5)
        pool = (stored.value if stored else default).model_copy(update=fields)
        self.commit(build_write(pool, stored))
        self._pool_history.append((self.time.now, pool))
        self.disturb("pool saved", f"{name} {fields}")

    def deploy(self, *services: ServiceSpec, stack: str = "web") -> None:
        assert self.commit(build_deploy(self.state, a_stack(*services, name=stack), self.time.now))
        self.disturb("deployed", {service.name: service.replicas for service in services})

    def add_node(self, id_: NodeId, role: NodeRole = NodeRole.NODE, memory_mib: int = 4096) -> None:
        self.commit(build_write(NodeIdentity(node=id_, name=id_, role=role, keys=NO_KEYS), None))
        self.nodes[id_] = an_observed_node(id_, memory_mib=memory_mib)

    def set_liveness(self, node: NodeId, liveness: Liveness) -> None:
        if node in self.nodes:
            self.nodes[node] = replace(self.nodes[node], liveness=liveness)
            self._reconcile_at = self._decide_at = self.time.now
            self.disturb(f"node {liveness}", node)

    def push_blob(self, *holders: NodeId) -> None:
        blob = ImageBlob(digest=f"sha256:{self.rng.getrandbits(256):064x}", size_bytes=1, holders=holders)
        self.commit(build_write(blob, None))
        self.time.note("blob pushed", holders)

    def change_leader(self) -> None:
        """Forget everything that is not in the store. The old leader's calls and commits may still take effect."""
        self.leader, self._decide_at = Autoscaler("cluster", self.rng), self.time.now
        self.time.note("leader elected")

    def disturb(self, kind: str, detail: object = "") -> None:
        self.disturbed_at = self.time.now
        self.time.note(kind, detail)

    # The event loop

    def run(self, duration_s: float, until: Callable[[], object] = lambda: False) -> bool:
        """Simulate for a duration or until a condition holds, and return whether it does."""
        time, end, steps = self.time, self.time.now + duration_s, 0
        while not until():
            due = min(time.events[0][0] if time.events else inf, self._reconcile_at, self._decide_at)
            if due > end:
                time.now = end
                return False
            steps, time.now = steps + 1 if due <= time.now else 0, max(due, time.now)
            if steps > STEPS_AT_ONCE_MAX:
                raise Violation("the leader spins")
            if self._reconcile_at <= time.now:
                self._reconcile()
            elif self._decide_at <= time.now:
                self._decide()
            else:
                heappop(time.events)[2]()
        return True

    def _reconcile(self) -> None:
        result = reconcile(self.inputs)
        committed = [self.commit(transaction) for transaction in result.transactions]
        has_changed = self._run_tasks() or bool(committed)
        if has_changed or result.problems != self.nodes[VOTER].problems:
            self.nodes[VOTER], self._decide_at = replace(self.nodes[VOTER], problems=result.problems), self.time.now
        self._reconcile_at = self.time.now if has_changed else result.wake_at or inf

    def _run_tasks(self) -> bool:
        before = dict(self.nodes)
        for node in (node for node in before.values() if node.liveness is Liveness.ALIVE):
            tasks = {task.id: self._run_task(task, node.tasks.get(task.id)) for task in self.state.tasks_on(node.id)}
            if tasks != node.tasks:
                self.nodes[node.id] = replace(node, tasks=tasks)
        return any(self.nodes[id_] is not node for id_, node in before.items())

    def _run_task(self, task: Task, status: TaskStatus | None) -> TaskStatus:
        phase = Phase.RUNNING if task.desired is DesiredTaskState.RUN or self.frozen_tasks else Phase.STOPPED
        if status is not None and (status.phase, status.resumptions) == (phase, task.resumptions):
            return status
        while task.volumes and phase is Phase.RUNNING:
            step = build_provisioning(self.state, task.node, task.id, self.time.now, ())
            if not step.operations or not self.commit(step):
                break
        return TaskStatus(
            task=task.id,
            resumptions=task.resumptions,
            service=task.service,
            revision=task.revision,
            phase=phase,
            health=Health.HEALTHY,
            changed_at=self.time.now,
        )

    # The shell

    def _decide(self) -> None:
        leader, inputs = self.leader, self.inputs
        result = leader.decide(inputs)
        self.decisions, self._decide_at = result.decisions, result.wake_at or inf
        for call in result.calls:
            if isinstance(call, ListServers):
                if self.time.now < self._listed_at.get((leader, call.pool), -inf) + 20:
                    raise Violation("the provider is polled too often")
                self._listed_at[leader, call.pool] = self.time.now
            self.time.after(self._draw_latency_s(), partial(self._call, leader, call))
        actions = [partial(self._commit_decision, transaction, inputs.now) for transaction in result.transactions]
        actions += [partial(self._buy, leader, result.purchase)] if result.purchase else []
        for action in actions:
            if self.cloud.happens("commit overtaken by an election", 0.3):
                self.change_leader()
                self.time.after(self.rng.uniform(0, 20), action)
            else:
                action()

    def _draw_latency_s(self) -> float:
        return self.rng.uniform(5, 60) if self.cloud.happens("slow call") else 1.0

    def _call(self, leader: Autoscaler, call: ListServers | DeleteServer | Purchase) -> None:
        if isinstance(call, ListServers):
            self.time.seen["listing"] += 1
            leader.record(call, self.cloud.list_servers(call.pool), self.time.now)
        elif isinstance(call, DeleteServer):
            leader.record(call, self.cloud.delete(call.server), self.time.now)
        else:
            leader.record(call, self.cloud.create(call.machine), self.time.now)
        self._decide_at = self.time.now

    def _buy(self, leader: Autoscaler, purchase: Purchase) -> None:
        machine = purchase.machine
        token = JoinToken(id=f"t{machine.id}", secret_hash="", root="", role=NodeRole.VOTER, expires_at=inf, uses=9)
        if not self.commit(purchase.build_transaction(token)):
            leader.record(purchase, ProviderRefused("not committed"), self.time.now)
            return
        self.time.note("purchase", f"{machine.name} {machine.offer.size} {machine.reason}")
        self.purchases.append(machine)
        self._secrets[machine.id] = token.id
        # Two listings with the same wrong tags look like a duplicate, which is a cause.
        if self._shrunk_at > self.disturbed_at and "several servers" not in self.explain():
            raise Violation("flapping: a machine is bought after a scale-down, although nothing has changed")
        if not self.cloud.happens("leader lost before its create", 0.3):
            self.time.after(self._draw_latency_s(), partial(self._call, leader, purchase))
            if not self.cloud.happens("leader lost during its create", 0.5):
                return
        self.change_leader()

    def _commit_decision(self, transaction: Transaction, decided_at: float) -> None:
        # A machine that is on its way, or has a duplicate, may need a replacement.
        have_joined = all(machine.node for machine in self.machines) and all(server.node for server in self.cloud.own)
        nodes, was_settled = dict(self.nodes), have_joined and not self.pending
        before = {machine.id: machine for machine in self.machines}
        if not self.commit(transaction):
            return
        self.time.note("commit", transaction.reason)
        if sum(machine.state is MachineState.DRAINING for machine in self.machines) > 1:
            raise Violation("two nodes are draining")
        for machine in self.machines:
            if machine.state is MachineState.DRAINING and before[machine.id].state is MachineState.JOINED:
                self.time.seen["drain"] += 1
                if "underused" in machine.reason:
                    if (
                        decided_at
                        < before[machine.id].since + self.state.node_pools[machine.pool].value.scale_down_after_s
                    ):
                        raise Violation(f"flapping: {machine.name} is drained too early")
                    self._shrunk_at = decided_at if was_settled else self._shrunk_at
            self.time.seen["drain aborted"] += machine.aborted_drains - before[machine.id].aborted_drains
        for node in (node for id_, node in nodes.items() if id_ not in self.nodes and decided_at == self.time.now):
            is_alive = node.liveness is Liveness.ALIVE
            self.time.seen["node scaled down" if is_alive else "dead node removed"] += 1
            if is_alive and any(status.phase is Phase.RUNNING for status in node.tasks.values()):
                raise Violation(f"{node.name} is removed while it runs tasks")
            away = sum(other.liveness is not Liveness.ALIVE for other in nodes.values())
            if away > 2 and away > len(nodes) / 2:
                raise Violation(f"{node.name} is removed during a partition")

    # The servers

    def _on_created(self, server: TrueServer) -> None:
        machine = server.machine
        assert machine is not None
        self.time.note("server created", server.tags)
        history = [(at, pool) for at, pool in self._pool_history if pool.name == machine.pool]
        first = max(index for index, (at, _) in enumerate(history) if at <= machine.since)
        pools = [pool for _, pool in history[first:]]
        counted = (other.machine for other in self.cloud.own if other.machine and not other.is_excused)
        costs = [other.offer.hourly_cost or 0.0 for other in counted if other.pool == machine.pool]
        is_within = len(costs) <= max(pool.max_count for pool in pools) and sum(costs) <= max(
            pool.max_hourly_cost or inf for pool in pools
        )
        if not is_within and not server.is_excused:
            raise Violation(f"a cap is exceeded: {machine.pool} has {len(costs)} servers that cost {sum(costs)}")
        if not server.is_off and not self.cloud.happens("server never joins", 0.7):
            self.time.after(self.rng.uniform(30, 120), partial(self._join, server, machine))

    def _join(self, server: TrueServer, machine: Machine) -> None:
        stored = self.state.tables[JOIN_TOKENS].objects.get(self._secrets[machine.id])
        token = stored.value if stored and server.deleted_at == inf else None
        if stored is None or token is None or len(token.used_by) >= token.uses or self.time.now >= token.expires_at:
            return
        node = server.node = NodeId(f"node-{server.tags.id}")
        identity = NodeIdentity(
            node=node, name=machine.name, role=token.role, keys=NO_KEYS, labels=token.labels, taints=token.taints
        )
        assert self.commit(stored.build_update(used_by=(node,)).merge(build_write(identity, None)))
        memory_mib = int(machine.offer.memory_bytes * self.memory_share) >> 20
        seen = an_observed_node(node, cpus=machine.offer.cpus, memory_mib=memory_mib)
        facts = seen.facts and seen.facts.model_copy(update={"architecture": machine.offer.architecture})
        self.nodes[node] = replace(seen, name=machine.name, facts=facts, connectivity=self.connectivity)
        self.time.note("node joined", f"{machine.name} {node}")

    def _on_deleted(self, server: TrueServer) -> None:
        self.time.note("server deleted", server.tags)
        if server.machine is None:
            raise Violation("a foreign server is deleted")
        if not server.node:
            return
        if self.state.role_of(server.node):
            raise Violation(f"the server of the member {server.node} is deleted")
        if self.state.identities[server.node].value.role is NodeRole.VOTER:
            raise Violation(f"the voter {server.node} is deleted")
        destroyed = {other.node for other in self.cloud.servers if other.deleted_at < inf}
        has_volume = any(volume.is_provisioned for volume in self.state.volumes_on(server.node))
        if has_volume or any(destroyed >= set(blob.value.holders) for blob in self.state.image_blobs.values()):
            raise Violation(f"the only copy of data is deleted with {server.node}")
