"""A simulated host: the real `CopyPlanner`s on a modelled disk, with containers that write once a second."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from swarmlet.features.volumes.core.assignments import Assignment, Assignments, may_fetch_data, may_fetch_snapshot
from swarmlet.features.volumes.core.copy_planner import (
    Action,
    ActionKind,
    CopyFacts,
    CopyPlanner,
    find_replicated_group,
)
from swarmlet.features.volumes.errors import StorageError
from swarmlet.features.volumes.snapshot_sets import BEGIN_TIMEOUT_S
from swarmlet.features.volumes.storage.copies import SyncSnapshot, find_common_snapshot
from swarmlet.model.exclusive import KILL_S
from swarmlet.model.ids import NodeId, TaskId, VolumeId
from swarmlet.model.objects import Task
from swarmlet.model.observed import Phase, TaskStatus
from swarmlet.model.state import ClusterState
from swarmlet.model.volume_claims import blocking_operation, volume_problem
from swarmlet.model.volumes import CopyReport, CopyRole, RestoreSourceKind, Volume, VolumeClass, VolumeRef
from tests.features.volumes.core.modelled_disk import Files, ModelledCopy

if TYPE_CHECKING:
    from tests.features.volumes.core.simulation import Simulation

TRANSFERS = (ActionKind.REPLICATE, ActionKind.COPY, ActionKind.FILL, ActionKind.SNAPSHOT, ActionKind.STAGE_REPLICA)


@dataclass
class Container:
    task: Task
    exits_at: float | None = None


@dataclass
class RunningAction:
    action: Action
    assignment: Assignment
    started_at: float
    ends_at: float
    files: dict[VolumeRef, Files] = field(default_factory=dict)
    """What the action read when it began, so that later writes are missing from its result."""
    taken_at: float = 0.0
    name: str = ""
    peer: "Host | None" = None


@dataclass
class AgentMemory:
    """Everything that a restart of the agent loses."""

    state: ClusterState | None = None
    """None until the read barrier."""
    assignments: Assignments | None = None
    planners: dict[VolumeId, CopyPlanner] = field(default_factory=dict)
    running: dict[VolumeId, RunningAction] = field(default_factory=dict)
    reports: dict[VolumeId, CopyReport] = field(default_factory=dict)
    statuses: dict[TaskId, TaskStatus] = field(default_factory=dict)


class Host:
    def __init__(self, simulation: "Simulation", node: NodeId) -> None:
        self.sim, self.node = simulation, node
        self.clock_offset_s = simulation.rng.uniform(-20, 20)
        self.disk: dict[VolumeId, ModelledCopy] = {}
        self.containers: dict[TaskId, Container] = {}
        self.leases: dict[TaskId, float] = {}
        self.agent = AgentMemory()
        self.off_until = self.killed_until = self.cut_until = self.full_until = 0.0
        self.muted_until = self.lagging_until = self.flaky_until = 0.0

    @property
    def has_agent(self) -> bool:
        return self.sim.now >= max(self.off_until, self.killed_until)

    @property
    def is_reachable(self) -> bool:
        return self.has_agent and self.sim.now >= self.cut_until

    def copy(self, volume: VolumeId) -> ModelledCopy:
        return self.disk.setdefault(volume, ModelledCopy(volume))

    def catch_up(self) -> None:
        if self.agent.state is not self.sim.state:
            self.agent.state, self.agent.assignments = self.sim.state, Assignments(self.sim.state, self.node)

    def step(self) -> None:
        sim = self.sim
        self._run_containers()
        if self.is_reachable and sim.has_leader and (self.agent.state is None or sim.now >= self.lagging_until):
            self.catch_up()
        if not self.has_agent or self.agent.state is None or self.agent.assignments is None:
            return
        self._reconcile_tasks(self.agent.state)
        on_disk = [id_ for id_, copy in self.disk.items() if copy.describe()]
        for id_, assignment in self.agent.assignments.find(sim.observed, [*on_disk, *self.agent.reports]).items():
            self._work_on(id_, assignment)

    def is_mounted(self, volume: VolumeId) -> bool:
        return any(
            ref.id == volume for container in self.containers.values() for ref in container.task.volumes.values()
        )

    # Tasks

    def _run_containers(self) -> None:
        now = self.sim.now
        for id_, container in list(self.containers.items()):
            is_expired = container.task.template.needs_lease and now >= self.leases.get(id_, 0)
            if is_expired or (container.exits_at is not None and now >= container.exits_at):
                del self.containers[id_]
            else:
                self.sim.write(self, container.task)

    def _reconcile_tasks(self, state: ClusterState) -> None:
        sim, tasks = self.sim, {task.id: task for task in state.tasks_on(self.node)}
        for id_, container in self.containers.items():
            if container.exits_at is None and not (id_ in tasks and tasks[id_].may_start):
                container.exits_at = sim.now + sim.rng.choice((1, 1, 2, 6))
        expected = [id_ for id_, task in tasks.items() if task.may_start or id_ in self.containers]
        if self.is_reachable and sim.has_leader:
            granted = sim.grant_leases(self.node, expected)
            self.leases |= {id_: sim.now + tasks[id_].template.lease_s - KILL_S for id_ in granted}
        for task in tasks.values():
            if task.may_start and not self.containers and self._may_mount(state, task):
                sim.check_mount(self, task)
                self.containers[task.id] = Container(task)
        for task in (*tasks.values(), *(container.task for container in self.containers.values())):
            phase = Phase.RUNNING if task.id in self.containers else Phase.PENDING if task.may_start else Phase.STOPPED
            before = self.agent.statuses.get(task.id)
            if before is None or (before.phase, before.resumptions) != (phase, task.resumptions):
                status = TaskStatus(
                    task=task.id,
                    service=task.service,
                    revision=task.revision,
                    phase=phase,
                    resumptions=task.resumptions,
                )
                self.agent.statuses[task.id] = status
        for id_ in self.agent.statuses.keys() - tasks.keys() - self.containers.keys():
            del self.agent.statuses[id_]

    def _may_mount(self, state: ClusterState, task: Task) -> bool:
        refs = task.volumes.values()
        if volume_problem(state, task) or blocking_operation(state, (ref.name for ref in refs)):
            return False
        has_lease = not task.template.needs_lease or self.leases.get(task.id, 0) > self.sim.now
        return has_lease and all(self.copy(ref.id).is_primary_at(ref.epoch) for ref in refs)

    # Copies

    def find_common_snapshot(self, id_: VolumeId, group: Sequence[Volume]) -> SyncSnapshot | None:
        return find_common_snapshot(self.copy(id_).describe(), (self.copy(member.id).describe() for member in group))

    def _read_facts(self, id_: VolumeId, assignment: Assignment) -> CopyFacts:
        copy, promotable = self.copy(id_).describe(), self.find_common_snapshot(id_, assignment.group)
        return CopyFacts(assignment, copy, self.is_mounted(id_), promotable, self.is_mounted(id_) and self.sim.is_ready)

    def _work_on(self, id_: VolumeId, assignment: Assignment) -> None:
        agent, now = self.agent, self.sim.now
        planner = agent.planners.get(id_) or agent.planners.setdefault(id_, CopyPlanner())
        for _ in range(self.sim.rng.choice((1, 4, 4))):
            facts = self._read_facts(id_, assignment)
            action, running = planner.plan(facts), agent.running.pop(id_, None)
            if action is None:
                break
            try:
                if running is None or running.action != action:
                    if planner.due_at(action, assignment) > now:
                        break
                    running = self._begin(id_, action, assignment)
                if running.ends_at > now or self._awaits_set(running):
                    agent.running[id_] = running
                    break
                self._finish(id_, running)
            except StorageError as error:
                planner.record_failure(action, assignment, str(error), now)
            else:
                planner.record_success(action, running.started_at)
            self.sim.check_primaries()
        facts = self._read_facts(id_, assignment)
        if report := planner.report(facts, now):
            agent.reports[id_] = report
        else:
            agent.reports.pop(id_, None)

    def _awaits_set(self, running: RunningAction) -> bool:
        """Model the barrier: a set is captured once all its nodes wait, and each then completes on its own."""
        sim, operation = self.sim, running.assignment.operation
        if not (operation and operation.set_id and running.action.is_final) or running.name:
            return False
        parts = [(self, running)]
        for host in (sim.hosts[node] for node in operation.set_nodes if node != self.node):
            for other in host.agent.running.values() if self.is_reachable and host.is_reachable else ():
                is_partner = other.assignment.operation and other.assignment.operation.set_id == operation.set_id
                if is_partner and other.action.is_final and not other.name:
                    parts.append((host, other))
        if len(parts) < len(operation.set_nodes):
            if sim.now - running.started_at > BEGIN_TIMEOUT_S:
                raise StorageError("a node did not begin its part")
            return True
        instant = str(sim.next_id())
        for host, part in parts:
            part.name, part.files = instant, {ref: host.copy(ref.id).read(ref.epoch) for ref in part.files}
        return False

    def _begin(self, id_: VolumeId, action: Action, assignment: Assignment) -> RunningAction:
        sim, volume, operation = self.sim, assignment.volume, assignment.operation
        running = RunningAction(action, assignment, sim.now, sim.now)
        if action.kind not in TRANSFERS or volume is None:
            return running
        running.ends_at += sim.rng.choice((0, 0, 1, 3))
        source = operation.restore_from if operation else None
        if action.kind in (ActionKind.REPLICATE, ActionKind.COPY):
            running.peer = peer = self._connect(volume.node)
            group = find_replicated_group(assignment) if action.kind is ActionKind.REPLICATE else [volume]
            for ref in (member.ref for member in sorted(group, key=lambda member: not self.copy(member.id).replicas)):
                if not may_fetch_data(peer.known_state, peer.node, self.node, ref, is_final=action.is_final):
                    raise StorageError("refused")
                running.files[ref] = peer.copy(ref.id).read(ref.epoch)
            running.taken_at, running.name = sim.now + peer.clock_offset_s, str(sim.next_id())
        elif action.kind is ActionKind.SNAPSHOT and operation:
            for ref in operation.volumes:
                running.files[ref] = self.copy(ref.id).read(ref.epoch)
                self.copy(ref.id).snapshots.pop(operation.snapshot, None)
                self.copy(ref.id).partial_snapshots.add(operation.snapshot)
        elif source and (origin := source.origins.get(volume.name)):
            running.files[volume.ref] = self.copy(origin.id).read(origin.epoch)
        elif source and source.kind is RestoreSourceKind.SNAPSHOT:
            running.peer, name = (peer := self._connect(source.node)), source.names[volume.name]
            is_allowed = may_fetch_snapshot(peer.known_state, peer.node, self.node, volume.ref, name)
            if not is_allowed or name not in peer.copy(id_).snapshots:
                raise StorageError("no such snapshot")
            running.files[volume.ref] = peer.copy(id_).snapshots[name]
        elif source and operation:
            running.files[volume.ref] = sim.restored_files[operation.id, id_]
        is_rsync = action.kind is ActionKind.COPY and volume.volume_class is VolumeClass.LOCAL
        if operation and (is_rsync or action.kind is ActionKind.FILL):
            self.copy(id_).begin_incoming(operation.next_ref(volume.ref).epoch, operation.id)
        return running

    @property
    def known_state(self) -> ClusterState:
        assert self.agent.state is not None
        return self.agent.state

    def _connect(self, node: NodeId) -> "Host":
        peer = self.sim.hosts[node]
        if peer is not self and not (self.is_reachable and peer.is_reachable and peer.agent.state):
            raise StorageError("the peer is unreachable")
        if peer.known_state.revision < self.known_state.revision:
            peer.catch_up()
        return peer

    def _finish(self, id_: VolumeId, running: RunningAction) -> None:
        copy, action = self.copy(id_), running.action
        match action.kind:
            case ActionKind.DELETE:
                self.sim.check_deletion(id_)
                del self.disk[id_]
            case ActionKind.ACTIVATE:
                copy.activate(action.epoch)
            case ActionKind.ADOPT | ActionKind.UNSEAL:
                copy.epoch, copy.role = action.epoch, CopyRole.PRIMARY
            case ActionKind.SEAL:
                copy.role = CopyRole.STALE
            case ActionKind.DISCARD_INCOMING:
                copy.incoming = None
            case ActionKind.DISCARD_SNAPSHOT:
                copy.snapshots.pop(action.name, None)
                copy.partial_snapshots.discard(action.name)
            case ActionKind.DISCARD_MOVED_DATA:
                copy.data = None
            case ActionKind.KEEP_DIVERGED_DATA:
                copy.keep_data(f"diverged-epoch-{copy.epoch}")
            case ActionKind.DISCARD_SYNC_SNAPSHOTS:
                copy.discard_replica()
            case _:
                self._finish_transfer(copy, running)

    def _finish_transfer(self, copy: ModelledCopy, running: RunningAction) -> None:
        sim, action, volume, operation = (
            self.sim,
            running.action,
            running.assignment.volume,
            running.assignment.operation,
        )
        assert volume is not None
        if sim.now < self.full_until:
            raise StorageError("No space left on device")
        is_btrfs = volume.volume_class is VolumeClass.BTRFS
        is_replica = action.kind is ActionKind.REPLICATE or (action.kind is ActionKind.COPY and is_btrfs)
        for ref, files in running.files.items():
            # A cut may come between two volumes of a group.
            if running.peer and self._connect(running.peer.node).flaky_until > sim.now and sim.rng.random() < 0.6:
                raise StorageError("the stream was cut")
            if is_replica:
                keep = self.find_common_snapshot(ref.id, running.assignment.group)
                self.copy(ref.id).receive_replica(SyncSnapshot(running.name, ref.epoch, running.taken_at), files, keep)
        if operation is None or action.kind is ActionKind.REPLICATE:
            return
        if action.kind is ActionKind.STAGE_REPLICA or (is_replica and action.is_final):
            if volume.name in operation.adopted:
                raise StorageError("the copy is gone")
            source = self.find_common_snapshot(volume.id, () if is_replica else running.assignment.group)
            copy.stage_replica(operation.next_ref(volume.ref).epoch, operation.id, source)
        elif action.kind is ActionKind.SNAPSHOT:
            for ref, files in running.files.items() if action.is_final else ():
                taken = self.copy(ref.id)
                taken.partial_snapshots.discard(operation.snapshot)
                taken.snapshots[operation.snapshot], taken.snapshot_sets[operation.snapshot] = files, operation.set_id
                sim.instants[operation.set_id, ref.id] = running.name
        elif action.kind is ActionKind.FILL or action.is_final:
            if copy.incoming is None:
                raise StorageError("the incoming copy is gone")
            copy.complete_incoming(running.files[volume.ref])
            sim.restored_files[operation.id, volume.id] = running.files[volume.ref]
