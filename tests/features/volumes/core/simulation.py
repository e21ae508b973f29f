"""A deterministic simulation of volume operations under faults: `scripts/simulate volumes --help`.

The request builders, the leader's cores, the lease table and the nodes' planners are the real ones. Consensus, gossip,
disks and the task controller are modelled. One service writes to a group of one or two volumes, while an operator sends
random requests and changes the lease. Faults strike at random, and also right after a step of an operation, at its
source, target or leader.

Invariants:
- The committed primary holds every acknowledged write, except those in a reported loss window.
- A task never mounts empty or stale data, and never writes after its volume has been given to another node.
- A failover promotes the volumes of a group as they were at one instant.
- A set of snapshots succeeds on all its nodes at once, from one attempt. A failed one leaves no snapshot.
- An automatic failover reports a window within `max_lag_s`.
- Once the faults stop, every operation ends, the service runs, replicas are current, and leftovers are gone.
"""

import argparse
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from random import Random

from swarmlet.features.volumes.core import requests
from swarmlet.features.volumes.core.failover import start_failovers
from swarmlet.features.volumes.core.maintenance import maintain_volumes
from swarmlet.features.volumes.core.operations import NewOperation, find_set_operations
from swarmlet.features.volumes.core.progress import Decisions, advance_operations
from swarmlet.model.exclusive import LEASE_MIN_S, LEASE_S
from swarmlet.model.ids import Address, NodeId, RevisionHash, ServiceId, StackName, TaskId, VolumeId
from swarmlet.model.objects import DesiredTaskState, Drain, Node, NodeStatus, Service, Task
from swarmlet.model.observed import Liveness, NodeFacts, ObservedNode, ObservedState, Phase
from swarmlet.model.releases.versions import SUPPORTED_LEVEL
from swarmlet.model.spec import Mount, MountKind, ServiceSpec, TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write, merge_all
from swarmlet.model.volume_claims import blocking_operation, volume_problem
from swarmlet.model.volumes import (
    VOLUME_OPERATIONS,
    CopyRole,
    OperationKind,
    OperationStep,
    RestoreSource,
    RestoreSourceKind,
    Volume,
    VolumeClass,
    VolumeOperation,
    VolumeOptions,
    VolumeRef,
)
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.outcome import ControllerSettings, ReconcileInput
from swarmlet.workloads.controllers.services.lease_table import LeaseTable
from swarmlet.workloads.controllers.volumes.data_nodes import has_role, is_missing
from tests.features.volumes.core.modelled_disk import Files
from tests.features.volumes.core.modelled_host import AgentMemory, Host

START = 1_000_000.0
FAULTY_S, SETTLING_S = 70, 1500
STACK, SERVICE, REVISION = StackName("shop"), ServiceId("shop.db"), RevisionHash("r1")
SPARE = "spare"
"""A volume that no service uses, for the operator to create and delete."""
SETTINGS = ControllerSettings(agent_grace_s=20)
LEASES_S = (LEASE_MIN_S, LEASE_MIN_S, 12.0, LEASE_S)
ADDRESS = Address("10.0.0.1", 8421)
FACTS = NodeFacts(name="node", version="0", runtime="fake", cpus=4, memory_bytes=1 << 32)
BACKUP = RestoreSource(kind=RestoreSourceKind.BACKUP)
FAULTS = ("power", "power", "kill", "kill", "cut", "cut", "full", "mute", "lag", "flaky", "elect", "blackout", "wipe")


class Violation(AssertionError):
    """An invariant does not hold."""


class Simulation:
    """One schedule. With `is_scripted`, nothing happens at random except delays, and a test drives it."""

    def __init__(self, seed: int, *, replicas: tuple[int, ...] = (), is_scripted: bool = False) -> None:
        self.rng, self.now, self.state = Random(seed), START, ClusterState()
        self.is_faulty = not is_scripted
        self.log: list[str] = []
        self.seen: Counter[str] = Counter()
        self.problems: list[str] = []
        replicas = replicas or self.rng.choice(((1,), (1, 1), (2,), (2,), (2, 2), (2, 2, 2), (3,), (3, 2), (2, 1)))
        self.names = [f"data{index}" for index in range(len(replicas))]
        self.hosts = {node: Host(self, node) for node in map(NodeId, "abcd"[: 3 + (is_scripted or seed % 2)])}
        self.observed = ObservedState()
        self.restored_files: dict[tuple[str, VolumeId], Files] = {}
        self.instants: dict[tuple[str, VolumeId], str] = {}
        """The attempt that has captured each volume of each set of snapshots."""
        self.is_ready = True
        """Whether a running container has finished its start."""
        self._written_to: dict[int, set[VolumeRef]] = {}
        self._ids = count(1)
        self._required: dict[VolumeId, dict[int, float]] = {}
        """The writes that each volume must hold, and their true times."""
        self._wiped: set[tuple[NodeId, VolumeId, int]] = set()
        self._vouched_for: set[TaskId] = set()
        """Tasks without a lease that an operator has declared dead by restoring or promoting elsewhere."""
        self._deleted: set[VolumeId] = set()
        self._true_times: dict[float, float] = {}
        """The true time of each leader's clock reading."""
        self._leases, self._term, self._leaderless_until = LeaseTable(), 1, 0.0
        self._leader, self._leader_offset_s = NodeId("a"), 0.0
        self._proposed: list[Transaction] = []
        self._last_heard = dict.fromkeys(self.hosts, START)
        self._earlier_gossip = self.observed
        self._lease_s = LEASE_S if is_scripted else self.rng.choice(LEASES_S)
        self._deploy(replicas)

    def run(self) -> None:
        """Run the schedule. Raises `Violation`."""
        for _ in range(FAULTY_S):
            if self.rng.random() < 0.04:
                self.inject(self.rng.choice(FAULTS), self.rng.choice([self.volume().node, *self.hosts]))
            if self.rng.random() < 0.15:
                self._make_request()
            self.step()
        self.is_faulty = False
        self.change_all_nodes(cordoned=False, drain=None)
        self.settle(recovers=True)

    def settle(self, *, recovers: bool = False) -> None:
        """Run until nothing is left to do. With `recovers`, an operator replaces data that was wiped."""
        for _ in range(SETTLING_S):
            self.step()
            if not (unsettled := self._find_unsettled()):
                return
            for name in self.names if recovers else ():
                if is_missing(self.inputs, self.volume(name)) and self.rng.random() < 0.2:
                    self.request(lambda now, name=name: requests.build_promote(now, name))  # type: ignore[misc]
                    self.request(lambda now, name=name: requests.build_restore(now, [self.volume(name)], BACKUP))  # type: ignore[misc]
            if recovers and len({self.volume(name).node for name in self.names}) > 1:
                self.request(lambda now: requests.build_move(now, self.names[-1], self.volume().node))
        raise Violation(f"not settled: {unsettled}")

    def step(self, seconds: int = 1) -> None:
        for _ in range(seconds):
            self.now += 1
            for host in self.rng.sample(list(self.hosts.values()), len(self.hosts)):
                host.step()
            self._gossip()
            if not self.hosts[self._leader].is_reachable and self.now >= self._leaderless_until:
                self._elect()
            if self.has_leader:
                self._lead()

    def next_id(self) -> int:
        return next(self._ids)

    def volume(self, name: str = "data0") -> Volume:
        return self.state.volumes[name].value

    @property
    def operations(self) -> list[VolumeOperation]:
        return [stored.value for stored in sorted(self.state.volume_operations.values(), key=lambda copy: copy.created)]

    # The leader

    @property
    def has_leader(self) -> bool:
        return self.now >= self._leaderless_until and self.hosts[self._leader].is_reachable

    @property
    def inputs(self) -> ReconcileInput:
        now = self.now + self._leader_offset_s
        self._leases.begin_term(self._term, self.now)
        leases = self._leases.expiry_times(self.state.tasks, self.now, now)
        return ReconcileInput(self.state, self.observed, now, leases=leases, settings=SETTINGS)

    def grant_leases(self, node: NodeId, tasks: list[TaskId]) -> list[TaskId]:
        self._leases.begin_term(self._term, self.now)
        return self._leases.grant(node, tasks, self.state, self.now) if tasks else []

    def _elect(self) -> None:
        if reachable := [node for node, host in self.hosts.items() if host.is_reachable]:
            self._leader, self._leader_offset_s = self.rng.choice(reachable), self.rng.uniform(-5, 5)
            self._term, self._leaderless_until = self._term + 1, self.now + self.rng.choice((1, 2, 4))
            self.observed = self._earlier_gossip  # the new leader may have heard less than the old one

    def _lead(self) -> None:
        proposed, self._proposed = self._proposed, []
        for transaction in proposed:
            self.commit(transaction)
        self._update_nodes()
        self._update_tasks()
        inputs, decisions = self.inputs, Decisions()
        self._true_times[inputs.now] = self.now
        advance_operations(inputs, decisions)
        start_failovers(inputs, decisions)
        maintain_volumes(inputs, decisions)
        self.problems = decisions.problems
        for fault in decisions.faults.values():
            raise fault
        for transaction in decisions.transactions:
            if self.rng.random() < 0.8:
                self.commit(transaction)
            else:
                self._proposed.append(transaction)  # it arrives late, perhaps through the next leader

    def _update_nodes(self) -> None:
        for node, host in self.hosts.items():
            stored, status = self.state.nodes[node], NodeStatus.UP
            if self.now - self._last_heard[node] >= 3:
                is_host_up = self.now >= max(host.off_until, host.cut_until)
                status = (
                    NodeStatus.LEFT if is_host_up and stored.value.status is not NodeStatus.DOWN else NodeStatus.DOWN
                )
            if status is not stored.value.status:
                since = self.now + self._leader_offset_s
                self.commit(stored.build_update(f"{node} is {status}", status=status, status_since=since))

    def _update_tasks(self) -> None:
        """Keep one task on the group's primary. Like the real controller, wait for a silent node while that is safe."""
        inputs, service, is_vacant = self.inputs, self.state.services[SERVICE].value, True
        for stored in list(self.state.tasks.values()):
            task, status = stored.value, self.observed.status(stored.value.node, stored.value.id)
            is_lost = self.state.nodes[task.node].value.status is NodeStatus.DOWN
            is_outdated = task.template != service.spec.template and not service.hold
            is_outdated |= task.incarnation != service.incarnation
            is_blocked = volume_problem(self.state, task) or blocking_operation(self.state, self.names)
            is_over = inputs.leases.expiry_of(task.id) <= inputs.now if task.template.needs_lease else is_lost
            if task.may_start and ((is_lost and is_over and task.template.needs_lease) or is_outdated or is_blocked):
                self.commit(stored.build_update(desired=DesiredTaskState.STOP, stopped_at=inputs.now))
            is_gone = not task.may_start and (is_over or (status is not None and status.phase is Phase.STOPPED))
            is_vacant &= is_gone
            if is_gone and self.rng.random() < 0.3:
                self.commit(stored.build_delete())
        node = self.volume().node
        is_together = all(self.volume(name).node == node for name in self.names)
        is_up = self.state.nodes[node].value.status is NodeStatus.UP
        if is_vacant and is_together and is_up and not service.hold and not blocking_operation(self.state, self.names):
            task = Task(
                id=TaskId(f"task{next(self._ids)}"),
                service=SERVICE,
                slot=1,
                node=node,
                revision=REVISION,
                template=service.spec.template,
                incarnation=service.incarnation,
                created_at=inputs.now,
                volumes={f"/{name}": self.volume(name).ref for name in self.names},
            )
            self.commit(build_write(task, None))

    def commit(self, transaction: Transaction) -> bool:
        before = self.state
        if any(before.revision_of(compare.key) != compare.revision for compare in transaction.compares):
            return False
        self.state, revision = before.copy(), before.revision + 1
        for key, value in (written := transaction.final_values()).items():
            assert self.state.delete(key, revision) if value is None else self.state.put(key, value, revision)
        if transaction.reason:
            self._note(transaction.reason)
        for key in written:
            if stored := self.state.volume_operations.get(key.removeprefix(VOLUME_OPERATIONS)):
                self._on_step(stored.value)
        self.check_primaries()
        return True

    def _gossip(self) -> None:
        nodes = dict(self.observed.nodes)
        for node, host in self.hosts.items():
            seen = nodes.get(node)
            tasks, volumes = (seen.tasks, seen.volumes) if seen else ({}, {})
            if host.is_reachable:
                self._last_heard[node] = self.now
                if self.now >= host.muted_until and self.rng.random() < 0.8:
                    tasks, volumes = dict(host.agent.statuses), dict(host.agent.reports)
            liveness = Liveness.ALIVE if self.now - self._last_heard[node] < 2 else Liveness.DEAD
            nodes[node] = ObservedNode(
                node, node, ADDRESS, liveness, FACTS, tasks, level=SUPPORTED_LEVEL, volumes=volumes
            )
        if self.rng.random() < 0.3:
            self._earlier_gossip = self.observed
        self.observed = ObservedState(nodes)

    # The operator and the faults

    def request(self, build: Callable[[ReconcileInput], NewOperation]) -> VolumeOperation | None:
        with suppress(AdmissionError):
            new = build(self.inputs)
            self.restored_files |= {(new.operation.id, ref.id): (next(self._ids),) for ref in new.operation.volumes}
            if self.has_leader and self.commit(new.transaction):
                return new.operation
        return None

    def request_set(self, names: list[str], snapshot: str, *, is_joint: bool = False) -> list[VolumeOperation]:
        with suppress(AdmissionError):
            parts = requests.build_snapshot_set(self.inputs, names, snapshot, is_joint=is_joint)
            if self.has_leader and self.commit(merge_all([part.transaction for part in parts], "snapshot set")):
                return [part.operation for part in parts]
        return []

    def change_all_nodes(self, **fields: object) -> None:
        for stored in self.state.nodes.values():
            self.commit(stored.build_update(**fields))

    def _deploy(self, replicas: tuple[int, ...]) -> None:
        for node in self.hosts:
            self.commit(build_write(Node(id=node, name=node, status=NodeStatus.UP, status_since=START), None))
        for name, copies in zip(self.names, replicas, strict=True):
            volume = Volume(
                name=name,
                id=VolumeId(name),
                stack=STACK,
                volume_class=VolumeClass.BTRFS if copies > 1 else VolumeClass.LOCAL,
                node=NodeId("a"),
                created_at=START - 60,
                is_provisioned=True,
                is_initialized=True,
                options=VolumeOptions(replicas=copies),
            )
            copy = self.hosts[volume.node].copy(volume.id)
            copy.epoch, copy.role, copy.data = 1, CopyRole.PRIMARY, (0,)
            self._required[volume.id] = {0: START - 1}
            self.commit(build_write(volume, None))
        self._update_service()

    def _update_service(self) -> None:
        mounts = tuple(
            Mount(
                kind=MountKind.VOLUME,
                source=name,
                target=f"/{name}",
                needs_lease=self.volume(name).options.replicas > 1,
            )
            for name in self.names
        )
        spec = ServiceSpec(name="db", template=TaskTemplate(image="db", mounts=mounts, lease_s=self._lease_s))
        service = Service(id=SERVICE, stack=STACK, spec=spec, revision=REVISION)
        self.commit(build_write(service, self.state.services.get(SERVICE)))

    def _make_request(self) -> None:
        rng = self.rng
        name, node = rng.choice(self.names), rng.choice(list(self.hosts))
        reports = (seen.volumes.get(self.volume(name).id) for seen in self.observed.nodes.values())
        snapshot = rng.choice([info.name for report in reports if report for info in report.snapshots] or ["none"])
        group = requests.find_group_volumes(self.state, self.volume(name))
        builders: list[Callable[[ReconcileInput], NewOperation]] = [
            *[lambda now: requests.build_move(now, name, node)] * 3,
            *[lambda now: requests.build_promote(now, name)] * 2,
            lambda now: requests.build_snapshot(now, self.names, f"snapshot{next(self._ids)}"),
            lambda now: requests.build_restore(now, rng.choice(([self.volume(name)], group)), BACKUP),
            lambda now: requests.build_snapshot_restore(now, name, snapshot),
            lambda now: requests.build_create(now, SPARE, STACK, options=VolumeOptions(replicas=rng.choice((1, 2)))),
            lambda now: requests.build_delete(now, rng.choice((SPARE, SPARE, name))),
        ]
        choice = rng.random()
        if choice < 0.3 and SPARE in self.state.volumes:
            self.request_set([*self.names, SPARE], f"set{next(self._ids)}")
        elif choice < 0.8 or not self.has_leader:
            self.request(rng.choice(builders))
        elif choice < 0.85:
            self._lease_s = rng.choice(LEASES_S)
            self._update_service()
        elif choice < 0.9:
            self.commit(
                self.state.nodes[node].build_update(f"{node} drains", cordoned=True, drain=Drain(since=self.now))
            )
        elif choice < 0.95:
            copies = min(3, self.volume(name).options.replicas + 1)
            self.commit(self.state.volumes[name].build_update("more replicas", options=VolumeOptions(replicas=copies)))
            self._update_service()
        else:
            with suppress(AdmissionError):
                self.commit(requests.build_cancel(self.inputs, self.volume(name).operation))

    def inject(self, fault: str, node: NodeId, duration_s: float | None = None) -> None:
        host, until = self.hosts[node], self.now + (duration_s or self.rng.choice((2, 5, 15, 40)))
        self._note(f"FAULT {fault} on {node} until {until - START:.0f}")
        if fault == "elect":
            self._elect()
        elif fault == "blackout":
            for other in self.hosts:
                self.inject("power", other)
        elif fault in ("power", "kill", "wipe"):
            host.agent, host.killed_until = AgentMemory(), until
            if fault != "kill":
                host.off_until, host.containers, host.leases = until, {}, {}
            if fault == "wipe":
                for id_, copy in host.disk.items():
                    self._wiped |= {(node, id_, copy.epoch), (node, id_, copy.incoming.epoch if copy.incoming else 0)}
                    self._wiped |= {(node, id_, stored.value.epoch + 1) for stored in self.state.volumes.values()}
                host.disk = {}
        else:
            field = {"cut": "cut", "full": "full", "mute": "muted", "lag": "lagging", "flaky": "flaky"}[fault]
            setattr(host, f"{field}_until", until)

    def _on_step(self, operation: VolumeOperation) -> None:
        kind = "forced failover" if operation.is_forced else operation.kind
        self.seen[f"{kind} {operation.step}"] += 1
        if operation.kind is OperationKind.DELETE or operation.step is OperationStep.FAILED:
            is_deletion = operation.kind is OperationKind.DELETE
            self._deleted |= {ref.id for ref in operation.volumes if is_deletion or not ref.epoch}
        elif operation.step is OperationStep.DONE:
            self._on_success(operation)
        if self.is_faulty and self.rng.random() < 0.15:
            victim = self.rng.choice((operation.source, operation.target or operation.source, self._leader))
            self.inject(self.rng.choice(FAULTS), victim)

    # Invariants

    def _on_success(self, operation: VolumeOperation) -> None:
        """Adjust the required writes to what the operation was allowed to change."""
        for ref in operation.volumes:
            loss = self.volume(ref.name).last_loss
            if operation.kind is OperationKind.RESTORE:
                self._required[ref.id] = dict.fromkeys(self.restored_files[operation.id, ref.id], self.now)
            elif operation.kind is OperationKind.FAILOVER and loss:
                offset_s = loss.until - self._true_times[loss.until]
                since, until = loss.since - offset_s - 1e-6, loss.until - offset_s + 1e-6
                if not operation.is_forced and loss.until - loss.since > self.volume(ref.name).options.max_lag_s + 1e-6:
                    raise Violation("an automatic failover exceeded max_lag")
                if operation.is_forced and self._unleased_tasks(operation.source):
                    until = self.now
                held = self._find_primary_files(self.volume(ref.name)) or ()
                required = self._required[ref.id].items()
                self._required[ref.id] = {id_: at for id_, at in required if id_ in held or not since <= at <= until}
        if operation.set_id:
            self._check_set(operation)
        if operation.kind is OperationKind.FAILOVER:
            self._check_one_instant([ref for ref in operation.volumes if ref.name not in operation.adopted])
        if operation.kind is OperationKind.RESTORE or operation.is_forced:
            is_lost = self.state.nodes[operation.source].value.status is not NodeStatus.UP
            self._vouched_for |= self._unleased_tasks(operation.source) if is_lost else set()

    def _check_set(self, operation: VolumeOperation) -> None:
        partners = find_set_operations(self.state, operation.set_id)
        instants = {self.instants.get((operation.set_id, ref.id)) for partner in partners for ref in partner.volumes}
        if any(partner.step is not OperationStep.DONE for partner in partners) or len(instants) > 1 or None in instants:
            raise Violation("a set of snapshots has succeeded without one instant of all its volumes")
        self.seen[f"set of {len(partners)} done"] += 1

    def _check_one_instant(self, refs: list[VolumeRef]) -> None:
        shared = {write for write, written in self._written_to.items() if written.issuperset(refs)}
        promoted = [self._find_primary_files(self.volume(ref.name)) for ref in refs]
        if len({frozenset(shared.intersection(files)) for files in promoted if files is not None}) > 1:
            raise Violation("a failover has promoted a state that never existed")

    def _unleased_tasks(self, node: NodeId) -> set[TaskId]:
        host = self.hosts[node]
        known = host.agent.state.tasks_on(node) if host.agent.state else []
        tasks = (*known, *(container.task for container in host.containers.values()))
        return {task.id for task in tasks if not task.template.needs_lease}

    def write(self, host: Host, task: Task) -> None:
        write = next(self._ids)  # like a commit, which touches the data and the log
        for ref in task.volumes.values():
            copy = host.copy(ref.id)
            if copy.data is not None and copy.epoch == ref.epoch:
                copy.data += (write,)
                self._written_to.setdefault(write, set()).add(ref)
            if self.volume(ref.name).ref == ref:
                self._required[ref.id][write] = self.now
            elif task.id not in self._vouched_for:
                raise Violation(f"{task.id} on {host.node} writes to {ref.name} after its epoch has ended")

    def check_mount(self, host: Host, task: Task) -> None:
        for ref in task.volumes.values() if task.id not in self._vouched_for else ():
            if self.volume(ref.name).ref != ref or not self._required[ref.id].keys() <= set(
                host.copy(ref.id).data or ()
            ):
                raise Violation(f"{task.id} on {host.node} mounts empty or stale data of {ref.name}")

    def check_deletion(self, volume: VolumeId) -> None:
        if volume not in self._deleted:
            raise Violation(f"{volume} is deleted without a request")

    def check_primaries(self) -> None:
        for volume in (stored.value for stored in self.state.volumes.values() if stored.value.is_provisioned):
            if volume.id not in self._required:
                continue  # a clone's volume that was never filled
            files = self._find_primary_files(volume)
            if files is None and (volume.node, volume.id, volume.epoch) in self._wiped:
                continue
            if files is None or not self._required[volume.id].keys() <= set(files):
                raise Violation(f"the primary of {volume.name} on {volume.node} lacks acknowledged writes")

    def _find_primary_files(self, volume: Volume) -> Files | None:
        copy = self.hosts[volume.node].copy(volume.id)
        if copy.epoch == volume.epoch:
            return copy.data
        if copy.incoming and copy.incoming.is_complete and copy.incoming.epoch == volume.epoch:
            return copy.incoming_files
        is_adopted = any(
            operation.target == volume.node and volume.name in operation.adopted for operation in self.operations
        )
        return copy.data if is_adopted else None

    def _find_unsettled(self) -> str:
        inputs = self.inputs
        if not self.has_leader or not all(host.is_reachable for host in self.hosts.values()):
            return "a host is away"
        if any(not stored.value.is_finished for stored in self.state.volume_operations.values()):
            return "an operation has not ended"
        if not self._is_service_running():
            return "the service does not run"
        for volume in map(self.volume, self.names):
            current = [node for node in volume.replica_nodes if has_role(inputs, node, volume, CopyRole.REPLICA)]
            if not len(current) == len(volume.replica_nodes) == volume.options.replicas - 1:
                return f"{volume.name} has the replicas {volume.replica_nodes}, of which {current} are current"
        failed_sets = {op.set_id for op in self.operations if op.set_id and op.step is OperationStep.FAILED}
        for host in self.hosts.values():
            for id_, copy in host.disk.items():
                if any(copy.snapshot_sets.get(name) in failed_sets for name in copy.snapshots):
                    return f"{host.node} has a snapshot of {id_} from a failed set"
                volume_ = self.volume(id_) if id_ in self.names else None
                is_primary, is_replica = volume_ and volume_.node == host.node, volume_ and volume_.replica_nodes
                is_outdated = volume_ and (
                    (copy.data is not None and not is_primary) or (copy.replicas and not is_replica)
                )
                if is_outdated or copy.incoming or copy.partial_snapshots or (id_ in self._deleted and copy.describe()):
                    return f"{host.node} has leftovers of {id_}"
        return ""

    def _is_service_running(self) -> bool:
        return [len(host.containers) for host in self.hosts.values() if host.containers] == [1]

    def _note(self, event: str) -> None:
        self.log.append(f"{self.now - START:5.0f} {event}")


def main(simulate: Callable[[int], Simulation] = Simulation, name: str = "volumes") -> int:
    parser = argparse.ArgumentParser(description="Simulate volume operations under random faults.")
    parser.add_argument("--schedules", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    arguments, seen = parser.parse_args(), Counter[str]()
    for seed in range(arguments.seed, arguments.seed + arguments.schedules):
        simulation = simulate(seed)
        try:
            simulation.run()
        except Violation as violation:
            replay = f"scripts/simulate {name} --seed {seed} --schedules 1"
            sys.stdout.write("\n".join([*simulation.log, f"{violation}; replay: {replay}\n"]))
            return 1
        seen += simulation.seen
    sys.stdout.writelines(f"{count_:8} {step}\n" for step, count_ in sorted(seen.items()))
    sys.stdout.write(f"{arguments.schedules} schedules passed\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
