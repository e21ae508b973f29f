"""Joining the cluster, reconnecting to dead peers and cleaning up old state.

- While no live peer is known, the seed addresses are retried with backoff.
- Dead peers are pinged occasionally and forgotten after a long time. The ping tells the peer that it is considered
  dead, so a live one refutes and rejoins. Each node pings one random dead peer per interval, so both sides of a
  partition reconnect soon after it heals.
- A periodic sweep purges old tombstones and the records of nodes that never became members.
"""

from math import inf

from swarmlet.cluster.gossip.core.dissemination import Broadcaster
from swarmlet.cluster.gossip.core.events import MemberForgotten
from swarmlet.cluster.gossip.core.exchange import StateExchanger
from swarmlet.cluster.gossip.core.messages import Ping
from swarmlet.cluster.gossip.core.records import RecordPublisher, RecordStore
from swarmlet.cluster.gossip.core.shared import GossipComponent, SharedGossipState
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

ADDRESSES_MAX = 64
SEEDS_PER_ATTEMPT = 3
JITTER = 0.25
"""Random fraction of the retry delay, so that nodes that start together don't retry in lockstep."""


class SeedJoiner(GossipComponent):
    """The component that contacts the seed addresses until a live peer is known."""

    def __init__(self, shared: SharedGossipState, exchanger: StateExchanger) -> None:
        super().__init__(shared)
        self._exchanger = exchanger
        self._addresses: tuple[Address, ...] = ()
        self._delay_s = self._settings.join_retry_min_s
        self._next_attempt_at = -inf

    def join(self, addresses: tuple[Address, ...]) -> None:
        """Replace the seed addresses and reset the backoff."""
        own = self._local.member.address
        self._addresses = tuple(address for address in addresses[:ADDRESSES_MAX] if address != own)
        self._delay_s = self._settings.join_retry_min_s
        self._next_attempt_at = -inf

    def deadline(self) -> float:
        """Return the time of the next join attempt, or infinity if none is needed."""
        return self._next_attempt_at if self._addresses and not self._members.live else inf

    def on_time(self, now: float) -> None:
        """Start exchanges with a few seed addresses if a join attempt is due."""
        if self._members.live:
            self._delay_s = self._settings.join_retry_min_s
            return
        if not self._addresses or now < self._next_attempt_at:
            return

        for address in self._rng.sample(self._addresses, min(SEEDS_PER_ATTEMPT, len(self._addresses))):
            self._exchanger.start_exchange(address, now)
        self._next_attempt_at = now + self._delay_s * self._rng.uniform(1 - JITTER, 1 + JITTER)
        self._delay_s = min(self._settings.join_retry_max_s, 2 * self._delay_s)


NO_PROBE = 0
"""Sequence number of pings to dead peers. The ack is ignored: a peer that is alive also announces so itself."""


class DeadMemberReaper(GossipComponent):
    """The component that pings dead peers and removes expired members and tombstones."""

    def __init__(
        self,
        shared: SharedGossipState,
        records: RecordStore,
        record_publisher: RecordPublisher,
        broadcaster: Broadcaster,
        now: float,
    ) -> None:
        super().__init__(shared)
        self._records = records
        self._record_publisher = record_publisher
        self._broadcaster = broadcaster
        self._ping_dead_peer_at = now
        self._sweep_at = now + self._settings.sweep_interval_s
        self._non_members: set[NodeId] = set()
        """Nodes that had stored records but were not members at the previous sweep."""

    def deadline(self) -> float:
        """Return the time of the next sweep or ping of a dead peer."""
        return min(self._sweep_at, self._ping_dead_peer_at if self._members.dead else inf)

    def on_time(self, now: float) -> None:
        """Ping a random dead peer and sweep expired state, when each is due."""
        if now >= self._ping_dead_peer_at and self._members.dead:
            # The peer may be alive behind a healed partition. `send` adds to the ping that the peer is considered
            # dead, which makes the peer announce that it is alive.
            self._ping_dead_peer_at = now + self._members.interval_scale_factor * self._settings.reclaim_interval_s
            peer = self._rng.choice(self._members.dead)
            self._broadcaster.send(peer.address, peer.node_id, [Ping(NO_PROBE, peer.node_id)])
        if now >= self._sweep_at:
            self._sweep_at = now + self._settings.sweep_interval_s
            self._sweep(now)

    def forget(self, node_id: NodeId) -> None:
        """Remove a node and its records from the local state."""
        self._record_publisher.forget(node_id)
        self._members.remove(node_id)
        self._effects.append(MemberForgotten(node_id))

    def _sweep(self, now: float) -> None:
        """Forget members that are long dead or gone, old tombstones, and the records of nodes that never joined."""
        for entry in self._members.entries():
            if now - entry.changed_at >= self._settings.retention_s(entry.liveness):
                self.forget(entry.node_id)
        self._records.purge_tombstones(now - self._settings.tombstone_retention_s)

        # Forget the records of a node once two sweeps in a row have found it to be no member.
        non_members = {node_id for node_id in self._records.nodes() if self._members.get(node_id) is None}
        for node_id in sorted(non_members & self._non_members):
            self._record_publisher.forget(node_id)
        self._non_members = non_members - self._non_members  # those found for the first time
