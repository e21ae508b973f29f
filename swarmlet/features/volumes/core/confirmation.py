"""Decide when the writes to a volume are confirmed, and which of its replicas are recorded as in sync. No I/O.

A write is confirmed once every *awaited* replica has a round that began after it. The invariant is that the awaited
replicas include every replica that the cluster records as in sync, now or through a request that is still under way.
Only such a replica is promoted unasked, so a failover loses no confirmed write.

- Only the primary changes that record, and each change names the `sync_generation` that it replaces. Once the primary
  sees a later generation, none of its earlier requests can commit any more.
- A replica is awaited first, then gets a round, and only then is recorded. It stays awaited until a record without it
  has been committed. This is the order of Kafka's in-sync replicas (KIP-497).
- A restarted agent does not know what it has requested, so it begins by awaiting every replica.
- A replica whose rounds stop leaves the record even if no write waits, so the record also bounds unconfirmed writes.
- A former primary gets no confirmation. Its promoted replica fetches no round, and the leader refuses its changes.
"""

from collections.abc import Collection, Sequence
from math import inf

from swarmlet.features.volumes.core.operations import find_origins
from swarmlet.model.exclusive import LEADER_WAIT_FACTOR
from swarmlet.model.gated_volumes import is_gated
from swarmlet.model.ids import NodeId
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.volumes import OperationKind, Volume, VolumeRef

ABSENT_WAIT_S = 2.0
"""How long writes wait for a replica whose node is suspected, or that is not in sync yet."""
IDLE_WAIT_S = 5.0
"""The same for a replica that does not ask for a round."""
WAIT_S_MAX = 15.0
"""The same for any replica, however much it has to copy."""
QUICK_ROUND_S = 5.0
"""A replica is awaited again only after a round that was this quick, or a slow one would keep stalling writes."""
LAG_BOUND_LEVEL = 6
"""From this feature level on, every primary applies `find_round_age_max_s`."""


def find_round_age_max_s(volume: Volume) -> float:
    """Return how old the newest round of a replica in sync may get. Infinite if `max_lag` leaves no time for that."""
    options = volume.options
    # A primary that can no longer record a change still has writers until their lease ends.
    age_s = options.max_lag_s - options.lease_s * LEADER_WAIT_FACTOR
    return age_s if age_s >= options.sync_interval_s + QUICK_ROUND_S else inf


def is_within_max_lag(state: ClusterState, volume: Volume, node: NodeId) -> bool:
    """Return whether the record alone shows that a replica is recent, however long ago its primary was lost."""
    is_enforced = state.active_feature_level >= LAG_BOUND_LEVEL and find_round_age_max_s(volume) < inf
    return is_enforced and is_gated(state, volume) and node in volume.synced_replicas


class ReplicaTracker:
    """The primary's knowledge of one volume's replicas in one epoch. Times are monotonic.

    Each `volume` argument is the primary's newest committed record, which is at least as new as the agent's start.
    """

    def __init__(self, volume: Volume, now: float) -> None:
        self._created_at = now
        self._generation = volume.sync_generation
        self._candidates = dict.fromkeys(volume.replica_nodes, now)
        """The replicas that a change of `_generation` may record, each with the time from which it is awaited."""
        self._began_at: dict[NodeId, float] = {}
        """When the newest round that each replica has completed began."""
        self._requested_at = -inf
        self._unmet_since: dict[NodeId, float] = {}
        """For each awaited replica that keeps writes waiting: since when."""

    def request(self, volume: Volume, now: float) -> None:
        """Note that the writes until now await their confirmation."""
        self._requested_at = now
        for node in self.list_awaited(volume):
            self._unmet_since.setdefault(node, now)

    def is_confirmed(self, volume: Volume, requested_at: float) -> bool:
        """Return whether the writes from before a request may be acknowledged."""
        return all(self._began_at.get(node, -inf) >= requested_at for node in self.list_awaited(volume))

    def has_round(self, requested_at: float) -> bool:
        """Return whether a round has the writes from before a request. If not, they may be only in this node's RAM."""
        return any(began_at >= requested_at for began_at in self._began_at.values())

    def list_awaited(self, volume: Volume) -> set[NodeId]:
        """Return the replicas that must have a write before it is confirmed."""
        return {*volume.synced_replicas, *self._get_candidates(volume)}

    def find_round_time(self, volume: Volume, node: NodeId) -> float:
        """Return when a replica's next round is due."""
        began_at = self._began_at.get(node, -inf)
        needed_at = max(self._requested_at, self._get_candidates(volume).get(node, -inf))
        is_needed = node in self.list_awaited(volume) and needed_at > began_at
        return -inf if is_needed else began_at + volume.options.sync_interval_s

    def record_round(self, volume: Volume, node: NodeId, began_at: float, now: float) -> None:
        """Note that a replica has stored a round, for all volumes of its group."""
        self._began_at[node] = max(began_at, self._began_at.get(node, -inf))
        if began_at >= self._requested_at:
            self._unmet_since.pop(node, None)
        elif node in self._unmet_since:
            self._unmet_since[node] = max(began_at, self._unmet_since[node])

        if node in volume.replica_nodes and node not in self.list_awaited(volume) and now - began_at < QUICK_ROUND_S:
            self._candidates = {**self._get_candidates(volume), node: now}
            self._generation = volume.sync_generation
            self._unmet_since.pop(node, None)
            if self._requested_at > began_at:
                self._unmet_since[node] = now

    def plan_change(
        self, volume: Volume, now: float, *, alive: Collection[NodeId], fetching: Collection[NodeId]
    ) -> tuple[NodeId, ...] | None:
        """Return the replicas to record as in sync in place of the volume's generation, or None if none must change."""
        wanted = set(volume.synced_replicas)
        for node, awaited_since in self._get_candidates(volume).items():
            if self._began_at.get(node, -inf) >= awaited_since:
                wanted.add(node)

        dropped = {node for node in volume.synced_replicas if self._is_outdated(volume, node, now)}
        for node in self.list_awaited(volume):
            if node not in alive or node not in wanted:
                wait_s = ABSENT_WAIT_S
            else:
                wait_s = WAIT_S_MAX if node in fetching else IDLE_WAIT_S
            if node not in volume.replica_nodes or now - self._unmet_since.get(node, inf) >= wait_s:
                dropped.add(node)
        return tuple(sorted(wanted - dropped)) if dropped or wanted != set(volume.synced_replicas) else None

    def _is_outdated(self, volume: Volume, node: NodeId, now: float) -> bool:
        age_max_s = find_round_age_max_s(volume)
        if node in self._began_at:
            return now - self._began_at[node] > age_max_s
        # Its last round is from before this agent's start.
        return age_max_s < inf and now - self._created_at > min(age_max_s, WAIT_S_MAX)

    def _get_candidates(self, volume: Volume) -> dict[NodeId, float]:
        return self._candidates if volume.sync_generation == self._generation else {}


def group_by_primary(state: ClusterState, refs: Sequence[VolumeRef]) -> dict[NodeId, list[VolumeRef]] | None:
    """Return the nodes that must confirm the writes since some epochs, each with its volumes at their present epochs.

    A move keeps every write, unless its source has restarted since. That node is therefore asked too. Return None after
    any other change of an epoch, since a write may have gone to the earlier copy.
    """
    refs_by_node = dict[NodeId, list[VolumeRef]]()
    for ref in refs:
        stored = state.volumes.get(ref.name)
        if stored is None:
            return None
        volume = stored.value
        if volume.ref != ref:
            origin = find_origins(state).get(volume.id)
            if origin is None or origin.kind is not OperationKind.MOVE or ref not in origin.volumes:
                return None
            refs_by_node.setdefault(origin.source, [])
        refs_by_node.setdefault(volume.node, []).append(volume.ref)
    return refs_by_node


def build_sync_change(
    state: ClusterState, caller: NodeId, ref: VolumeRef, generation: int, nodes: Collection[NodeId]
) -> Transaction | None:
    """Return the leader's transaction for a primary's change, or None if that change is outdated."""
    stored = state.volumes.get(ref.name)
    if stored is None:
        return None
    volume = stored.value
    if (volume.ref, volume.node, volume.sync_generation) != (ref, caller, generation):
        return None
    synced = tuple(node for node in volume.replica_nodes if node in nodes)
    reason = f"volume {ref.name} has {len(synced)} of {len(volume.replica_nodes)} replicas in sync"
    return stored.build_update(reason, synced_replicas=synced, sync_generation=generation + 1)
