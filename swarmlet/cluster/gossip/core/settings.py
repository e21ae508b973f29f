"""Parameters and limits of the gossip core. Users can scale some through `TimeoutSettings`.

The timeouts are those of a LAN. For a distant peer they grow with its measured round-trip time.

Sources: SWIM (Das, Gupta, Motivala 2002), Lifeguard (Dadgar, Phillips, Currey 2017).
"""

from math import inf

from msgspec import Struct

from swarmlet.model.observed import Liveness

DATAGRAM_SIZE_BYTES_MAX = 1314
"""Maximum payload. With encryption (38 bytes) and UDP and IPv6 headers (48) it fits an MTU of 1,400."""
SIGNATURE_BYTES_MAX = 72
EXCHANGE_SIZE_BYTES_MAX = 6 << 20
"""Maximum exchange payload, below the 8 MiB frame limit of peer streams.

It holds the members and digests of the largest cluster plus one node's complete records.
"""
MEMBERS_MAX = 10_000
NODE_ID_LENGTH_MAX = 64
NAME_LENGTH_MAX = 64
RECORD_KEY_BYTES_MAX = 256
RECORD_VALUE_BYTES_MAX = 64 << 10
RECORDS_MAX = 4096
"""Maximum number of records per node."""
RECORDS_BYTES_MAX = 1 << 20
"""Maximum total size of one node's keys and values. Several nodes fit in one exchange."""
TOMBSTONES_MAX = 1024
"""Maximum number of tombstones per node. Beyond it the oldest are purged early."""
RECORDS_QUEUED_MIN = 64
"""Minimum size of the record broadcast queue: about ten datagrams, enough for the tasks of a failed node."""
DIGEST_ENTRIES_MAX = 8
"""Maximum number of digests per datagram: the sender's own and a few random ones."""


class GossipSettings(Struct, frozen=True):
    """Timing and tuning parameters of the gossip protocol."""

    probe_interval_s: float = 0.5
    """One peer is probed each interval. Shorter detects sooner and costs traffic."""
    probe_timeout_min_s: float = 0.1
    """Minimum wait for an ack, since a busy agent is slow even on a fast network."""
    probe_timeout_max_s: float = 0.2
    """Wait for an ack before probing indirectly, until the round-trip time is known."""
    indirect_probes: int = 3
    """Number of peers asked to probe indirectly. More tolerates more packet loss."""

    suspicion_min_s: float = 1.0
    """Time until a suspect is declared dead once enough peers confirm. Multiplied by log10(N) from 10 nodes up."""
    suspicion_max_s: float = 2.0
    """Time until a suspect is declared dead if no other peer confirms the suspicion."""
    suspicion_refused_s: float = 0.75
    """Suspicion timeout if the port is closed, meaning that the host is up and the agent is gone."""
    suspicion_confirmations: int = 3
    """How many independent confirmations bring the wait down to its minimum."""
    prompted_peers: float = 3.0
    """Average number of peers that immediately probe a suspect or exchange with a returning node.

    If all peers did so at once, they would overload that node.
    """
    evidence_s: float = 0.5
    """If a peer declares a node dead that was heard from this recently, the node is only marked as suspect."""
    awareness_max: int = 8
    """Maximum local health score (Lifeguard's S). A node that is slow itself multiplies its timeouts by score + 1."""
    stall_patience_s: float = 3.0
    """Wait before suspecting a peer whose host accepts connections while its agent is silent.

    A stalled process usually recovers, and a failed host accepts no connections.
    """
    isolation_max_s: float = 20.0
    """How long a node that receives nothing at all refrains from declaring peers dead. 0 disables this."""
    stall_s: float = 0.1
    """A wake-up delayed by more than this is a local stall, and running timeouts are extended by the delay."""

    pace_step_s: float = 0.004
    """On an overloaded CPU, gossip slows down by a factor: the timers' average lateness divided by this value."""
    pace_max: float = 10.0
    """The highest factor by which gossip slows down on an overloaded CPU."""

    gossip_interval_s: float = 0.1
    """Interval at which pending broadcasts are sent to `gossip_fanout` random peers."""
    gossip_urgent_gap_s: float = 0.02
    """Minimum interval between immediate broadcasts of this node's own updates."""
    gossip_fanout: int = 3
    gossip_to_dead_s: float = 30.0
    """How long a dead peer still gets broadcasts, so that it can refute a false verdict."""
    retransmit_mult: int = 4
    """With N nodes, a broadcast is transmitted `retransmit_mult * ceil(log10(N + 1))` times."""
    own_sends: int = 6
    """How often a broadcast is transmitted before it stops triggering datagrams of its own.

    By then only one peer in 400 has missed the broadcast. The remaining transmissions are piggybacked on probes.
    """
    queue_max: int = 4096
    """Size of a broadcast queue. On overflow the most transmitted items are dropped; state exchanges carry them."""
    leave_fanout: int = 10
    """Number of peers notified when this node leaves."""
    reclaim_interval_s: float = 1.0
    """Interval at which a random dead peer is pinged, which reconnects a healed partition."""

    exchange_min_s: float = 10.0
    exchange_max_s: float = 15.0
    """Bounds of the random interval between periodic push-pull exchanges."""
    exchange_gap_s: float = 0.5
    """Minimum interval between triggered exchanges."""
    deltas_size_bytes_max: int = 1 << 20
    """Size budget for records in one exchange. The newest go first, the rest in later exchanges."""
    digest_patience_s: float = 1.0
    """How long a digest mismatch must last to trigger an exchange, since a broadcast may be in flight."""

    join_retry_min_s: float = 0.5
    join_retry_max_s: float = 10.0
    forget_dead_after_s: float = 86_400.0
    forget_left_after_s: float = 3_600.0
    tombstone_retention_s: float = 3_600.0
    """How long tombstones are kept. A peer that was away for longer gets a full copy of the records instead."""
    sweep_interval_s: float = 10.0
    """Interval between sweeps for expired members and tombstones."""

    # Switches for measuring each feature's effect in experiments. Keep them on in production.
    nacks: bool = True
    """Whether a missing nack counts against this node itself (Lifeguard, section IV-A)."""
    buddy_system: bool = True
    """Whether every datagram to a suspected peer tells the peer of the suspicion (Lifeguard, section IV-C)."""
    stream_probes: bool = True
    """Whether a peer that is unreachable over UDP is probed over TCP before it is suspected."""

    def records_queued_max(self, nodes: int) -> int:
        """Return the size of the record broadcast queue for a cluster of this size.

        Every node retransmits every item, so a large cluster has a smaller queue. State exchanges carry the rest.
        """
        scaled_size = 2 * self.queue_max // nodes  # the full size for two nodes, and half of it for four
        return min(self.queue_max, max(RECORDS_QUEUED_MIN, scaled_size))

    def retention_s(self, liveness: Liveness) -> float:
        """Return how long a node with this liveness stays in the member table."""
        return {Liveness.DEAD: self.forget_dead_after_s, Liveness.LEFT: self.forget_left_after_s}.get(liveness, inf)
