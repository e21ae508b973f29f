"""The primary's side of the output gate: rounds of replication on demand, and the confirmation of writes.

Each replica keeps a request for its next round open. The primary answers it when writes wait, or after the volume's
`sync_interval`. All waiting writes share that round. `core.confirmation` makes the decisions.
"""

import asyncio
import os
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path
from weakref import WeakValueDictionary

import structlog

from swarmlet._util.waiting import ChangeSignal, subscribe_to_signals, wait_for_event, wait_until
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.calls import CONFIRM_WRITES, RECORD_SYNC, ConfirmRequest, SyncChange, SyncRequest
from swarmlet.features.volumes.core.confirmation import ReplicaTracker, build_sync_change
from swarmlet.features.volumes.errors import TransferFailed
from swarmlet.features.volumes.storage.link import STALL_TIMEOUT_S
from swarmlet.features.volumes.storage.store import VolumeStore
from swarmlet.model.gated_volumes import is_gated
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import merge_all
from swarmlet.model.volumes import OperationKind, Volume, VolumeRef
from swarmlet.workloads.controllers.volumes.companions import list_file_volumes

CHECK_INTERVAL_S = 0.25
"""How often the record of the replicas is reconsidered while writes wait."""
IDLE_CHECK_INTERVAL_S = 2.0
MOVED = "its data has moved meanwhile"

log = structlog.get_logger()


class WritesNotConfirmed(SwarmletError):
    """It is not known that a replica has some writes."""


class Round:
    """One snapshot of a group's volumes on its way to one replica. Each volume has a transfer of its own."""

    def __init__(self, keeper: "RoundKeeper", node: NodeId, refs: Sequence[VolumeRef]) -> None:
        self._keeper = keeper
        self._node = node
        self._refs = refs
        self._unreceived = set(refs)
        self._arrivals = asyncio.Barrier(len(refs))
        self._beginning = asyncio.Lock()
        self._began_at = 0.0
        self._taken_at = 0.0
        self._name = ""
        self.waited_s = 0.0
        """For how long the round was postponed after all its requests had arrived."""

    async def begin(self, take_snapshots: Callable[[], Awaitable[str]]) -> str:
        """Wait until the round is due, take its snapshots once, and return their name."""
        await asyncio.wait_for(self._arrivals.wait(), STALL_TIMEOUT_S)
        async with self._beginning:
            if not self._name:
                arrived_at = time.monotonic()
                await self._keeper.wait_until_due(self._node, self._refs)
                self._began_at = time.monotonic()
                self.waited_s = self._began_at - arrived_at
                self._name = await take_snapshots()
                self._taken_at = time.monotonic()
                self._keeper.request_files(self._refs)
        return self._name

    async def wait_until_complete(self) -> None:
        """Wait until the replica may keep the snapshots."""
        await self._keeper.wait_for_files(self._refs, self._taken_at)

    def record_receipt(self, ref: VolumeRef) -> None:
        """Note that the replica has stored one volume's snapshot."""
        self._unreceived.discard(ref)
        if not self._unreceived:
            self._keeper.record_round(self._node, self._refs, self._began_at)


class _SharedSync:
    """The last sync of a volume, which serves all writes that were waiting when it began."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.began_at = -inf


class RoundKeeper:
    """Times the rounds of this node's primaries, and serves `CONFIRM_WRITES` and, on the leader, `RECORD_SYNC`.

    `is_current` is set once this node has caught up with the leader.
    """

    def __init__(
        self,
        consensus: Consensus,
        membership: Memberlist,
        network: PeerNetwork,
        store: VolumeStore,
        is_current: asyncio.Event,
    ) -> None:
        self._consensus = consensus
        self._membership = membership
        self._store = store
        self._is_current = is_current
        self._syncs: WeakValueDictionary[VolumeRef, _SharedSync] = WeakValueDictionary()
        self._trackers: dict[VolumeRef, ReplicaTracker] = {}
        self._rounds: WeakValueDictionary[tuple[NodeId, str], Round] = WeakValueDictionary()
        self._open_fetches = Counter[tuple[VolumeRef, NodeId]]()
        self._waiting_count = 0
        self._requested = ChangeSignal()
        self._completed = ChangeSignal()
        self._booted_at = _read_boot_time()
        self._file_volumes: tuple[int, dict[VolumeRef, list[VolumeRef]]] = (0, {})
        """The results of `_list_file_volumes` at one revision of the state."""
        network.serve(CONFIRM_WRITES, self._confirm)
        network.serve(RECORD_SYNC, self._commit_changes)

    @property
    def _state(self) -> ClusterState:
        return self._consensus.replica.state

    async def run(self) -> None:
        """Keep the record of the replicas in sync up to date, until cancelled."""
        await self._is_current.wait()
        with subscribe_to_signals(self._consensus.replica.changed, self._requested, self._completed) as changed:
            while True:
                changed.clear()
                if changes := self._plan_changes():
                    await self._request_changes(changes)
                elif self._waiting_count:
                    await asyncio.sleep(CHECK_INTERVAL_S)
                elif self._trackers:
                    await wait_for_event(changed, IDLE_CHECK_INTERVAL_S)
                else:
                    await changed.wait()

    @contextmanager
    def join(self, node: NodeId, token: str, ref: VolumeRef, group: Sequence[VolumeRef]) -> Iterator[Round]:
        """Yield the round that a replica has named, for the transfer of one of its volumes."""
        fetch = Counter([(ref, node)])
        self._open_fetches += fetch
        try:
            yield self._rounds.setdefault((node, token), Round(self, node, group))
        finally:
            self._open_fetches -= fetch

    async def wait_until_due(self, node: NodeId, refs: Sequence[VolumeRef]) -> None:
        """Wait until a replica needs a round of any of the volumes. Raises `TransferFailed` if none is gated."""
        with subscribe_to_signals(self._consensus.replica.changed, self._requested) as changed:
            while True:
                changed.clear()
                due_times = [tracker.find_round_time(volume, node) for volume, tracker in self._find_all(refs)]
                if not due_times:
                    raise TransferFailed(f"volume {refs[0].name} no longer confirms writes on this node")
                wait_s = min(due_times) - time.monotonic()
                if wait_s <= 0:
                    return
                await wait_for_event(changed, wait_s)

    def record_round(self, node: NodeId, refs: Sequence[VolumeRef], began_at: float) -> None:
        """Note that a replica has stored a round."""
        for volume, tracker in self._find_all(refs):
            tracker.record_round(volume, node, began_at, time.monotonic())
        self._completed.notify()

    def request_files(self, refs: Sequence[VolumeRef]) -> None:
        """Ask for a round of the volumes with the files to which a database on some volumes may refer."""
        self._request(self._list_file_volumes(refs))

    async def wait_for_files(self, refs: Sequence[VolumeRef], since: float) -> None:
        """Wait for the round of `request_files`, so that no replica has a row before its file is replicated."""
        # If the files cannot be confirmed, no write is. The rows are then better replicated than not.
        with suppress(TimeoutError):
            await self._wait_until_confirmed(self._list_file_volumes(refs), since)

    async def _confirm(self, _caller: NodeId, request: ConfirmRequest) -> None:
        """Return once all writes so far are confirmed. Raises `WritesNotConfirmed`."""
        if time.clock_gettime(time.CLOCK_BOOTTIME) - self._booted_at < request.age_s:
            raise WritesNotConfirmed("a server with its data has restarted meanwhile")
        try:
            async with asyncio.timeout(CONFIRM_WRITES.timeout_s):
                await self._is_current.wait()
                replica = self._consensus.replica
                await wait_until(lambda: replica.state.revision >= request.revision, replica.changed)
                requested_at = time.monotonic()
                # The round of a database asks for the round of its files. An earlier one of those would only delay it.
                with_replicas = [volume.ref for volume, _ in self._find_all(request.volumes) if volume.synced_replicas]
                later_refs = self._list_file_volumes(with_replicas)
                first_refs = [ref for ref in request.volumes if ref not in later_refs]
                for refs in (first_refs, later_refs):
                    self._request([ref for ref in refs if not self._is_confirmed([ref], requested_at)])
                    await self._wait_until_confirmed(refs, requested_at)
                await self._sync_unreplicated(request.volumes, requested_at)
        except TimeoutError:
            raise WritesNotConfirmed("no replica of its data has answered in time") from None
        if not all(map(self._find_own_volume, request.volumes)):
            raise WritesNotConfirmed(MOVED)

    async def _sync_unreplicated(self, refs: Sequence[VolumeRef], requested_at: float) -> None:
        """Put the writes that no replica has on this node's disk, where they outlast a power cut."""
        for volume, tracker in list(self._find_all(refs)):
            if tracker.has_round(requested_at) or not volume.is_provisioned:
                continue
            shared = self._syncs.setdefault(volume.ref, _SharedSync())
            async with shared.lock:
                if shared.began_at < requested_at:
                    began_at = time.monotonic()
                    await self._store.sync(volume.ref)
                    shared.began_at = began_at

    def _request(self, refs: Sequence[VolumeRef]) -> None:
        for volume, tracker in self._find_all(refs):
            tracker.request(volume, time.monotonic())
            self._requested.notify()

    async def _wait_until_confirmed(self, refs: Sequence[VolumeRef], since: float) -> None:
        self._waiting_count += 1
        try:
            async with asyncio.timeout(CONFIRM_WRITES.timeout_s):
                signals = (self._consensus.replica.changed, self._completed)
                await wait_until(lambda: self._is_confirmed(refs, since), *signals)
        finally:
            self._waiting_count -= 1

    def _is_confirmed(self, refs: Sequence[VolumeRef], since: float) -> bool:
        return all(tracker.is_confirmed(volume, since) for volume, tracker in self._find_all(refs))

    def _find_own_volume(self, ref: VolumeRef) -> Volume | None:
        """Return a volume if this node is its primary at that epoch."""
        stored = self._state.volumes.get(ref.name)
        if stored is None or stored.value.ref != ref:
            return None
        return stored.value if stored.value.node == self._consensus.node_id else None

    def _find_all(self, refs: Sequence[VolumeRef]) -> Iterator[tuple[Volume, ReplicaTracker]]:
        """Yield those of the volumes that are gated on this node, each with its tracker."""
        for ref in refs:
            volume = self._find_own_volume(ref)
            if volume is not None and is_gated(self._state, volume):
                if ref not in self._trackers:
                    self._trackers[ref] = ReplicaTracker(volume, time.monotonic())
                yield volume, self._trackers[ref]

    def _list_file_volumes(self, refs: Sequence[VolumeRef]) -> list[VolumeRef]:
        """Return the gated volumes on this node whose files a database on some volumes may name."""
        state = self._state
        if self._file_volumes[0] != state.revision:
            self._file_volumes = state.revision, {}
        known = self._file_volumes[1]
        file_refs = set[VolumeRef]()
        for volume, _ in self._find_all(refs):
            if volume.ref not in known:
                others = list_file_volumes(state, volume)
                known[volume.ref] = [other.ref for other in others if other.node == volume.node]
            file_refs.update(known[volume.ref])
        return list(file_refs)

    def _plan_changes(self) -> list[SyncChange]:
        """Return the changes that this node's volumes need in the record, and forget the volumes that it has lost."""
        state = self._state
        volumes = state.volumes_on(self._consensus.node_id)
        tracked = list(self._find_all([volume.ref for volume in volumes]))
        self._trackers = {volume.ref: tracker for volume, tracker in tracked}

        changes = []
        for volume in volumes:
            if volume.synced_replicas and volume.ref not in self._trackers:
                changes.append(SyncChange(ref=volume.ref, generation=volume.sync_generation, nodes=()))
        observed = self._membership.observed()
        for volume, tracker in tracked:
            operation = state.operation_of(volume)
            if operation and operation.kind is OperationKind.FAILOVER:
                continue  # its target fetches no more rounds, and must stay promotable
            alive = [node for node in volume.replica_nodes if observed.liveness(node) is Liveness.ALIVE]
            fetching = [node for node in volume.replica_nodes if self._open_fetches[volume.ref, node]]
            nodes = tracker.plan_change(volume, time.monotonic(), alive=alive, fetching=fetching)
            if nodes is not None:
                changes.append(SyncChange(ref=volume.ref, generation=volume.sync_generation, nodes=nodes))
        return changes

    async def _request_changes(self, changes: list[SyncChange]) -> None:
        for change in changes:
            log.info("replicas_in_sync_changing", volume=change.ref.name, nodes=list(change.nodes))
        try:
            await self._consensus.leader_calls.call(RECORD_SYNC, SyncRequest(changes=tuple(changes)))
            await self._consensus.read_barrier(RECORD_SYNC.timeout_s)
        except (SwarmletError, TimeoutError) as error:
            log.warning("replicas_not_recorded", error=str(error))
            await asyncio.sleep(CHECK_INTERVAL_S)

    async def _commit_changes(self, caller: NodeId, request: SyncRequest) -> None:
        """Commit a primary's changes that are not outdated. It reads the outcome from the state."""
        steps = []
        for change in {change.ref.name: change for change in request.changes}.values():
            if step := build_sync_change(self._state, caller, change.ref, change.generation, change.nodes):
                steps.append(step)
        if steps:
            await self._consensus.submit(merge_all(steps, steps[0].reason))


def _read_boot_time() -> float:
    """Return when this host's first process started, on the clock `CLOCK_BOOTTIME`. See proc_pid_stat(5)."""
    try:
        fields = Path("/proc/1/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0.0  # `hidepid` is set, and the kernel's own start is nearly as late
    return int(fields[19]) / os.sysconf("SC_CLK_TCK")
