"""Raft's timeouts and limits. Users can scale some through `TimeoutSettings`."""

from msgspec import Struct

KIB = 1024
MIB = 1024 * KIB


class RaftSettings(Struct, frozen=True):
    """The timeouts, batch sizes and limits of the Raft core."""

    heartbeat_interval_s: float = 0.12
    election_timeout_min_s: float = 0.5
    """The minimum election timeout on a local network, also used for leader stickiness and check-quorum.

    The shell must tick several times within it. A gap between steps of more than half of it counts as a local pause,
    not as silence from peers.
    """
    election_timeout_max_s: float = 1.0
    election_scale_max: float = 2.7
    """The largest election timeout multiplier for the cluster's size, reached at 100 nodes."""
    election_round_trips: float = 4.0
    """How many network round trips are added to the minimum election timeout.

    Four cover a heartbeat and its response (1), resending a lost TCP segment (1), and resending it again (2).
    """
    suspected_leader_delay_max_s: float = 0.1
    """The longest random delay before campaigning when the leader's process seems dead.

    It is long enough for one follower to be elected before the next one campaigns.
    """

    learners_a_turn: int = 8
    """How many learners should get each heartbeat. If there are more, groups of them take turns."""

    append_bytes_max: int = 1 * MIB
    """The size limit of one append. A single entry may exceed it."""
    append_entries_max: int = 1_024
    inflight_appends_max: int = 32
    """The limit on unacknowledged appends per follower. Beyond it, entries are batched."""
    inflight_bytes_max: int = 8 * MIB
    entry_bytes_max: int = 6 * MIB
    """The size limit of a proposal, because an append must fit into one transport frame."""
    uncommitted_bytes_max: int = 64 * MIB
    """The size of uncommitted entries above which proposals are rejected."""

    snapshot_chunk_bytes: int = 512 * KIB
    snapshot_retry_s: float = 1.0
    """The time after which an unacknowledged chunk is resent to a responsive follower."""
    snapshot_bytes_max: int = 2_048 * MIB
    """The size of the largest snapshot that a follower accepts."""

    compaction_tail_entries: int = 1_000
    """Entries kept after compaction, so that a slightly lagging follower needs no snapshot."""
    compaction_tail_bytes_max: int = 16 * MIB

    apply_entries_max: int = 256
    """The number of entries applied per step. The next step follows immediately.

    A server that was paused may have thousands to apply, and each object takes over 0.1 ms.
    """
    reads_waiting_max: int = 10_000
    farewell_s: float = 3.0
    """How long a removed member still receives the log, so that it learns of its removal."""
    promotion_lag_max: int = 1_000
    """The most entries by which a learner may lag and still be promoted."""
    disk_stall_s: float = 2.0
    """How long a write may be pending before the server stops leading and campaigning."""

    @property
    def learner_heartbeat_groups_max(self) -> int:
        """The maximum number of learner groups. Each heartbeat goes to one group, in rotation."""
        # Every group must get its turn within an election timeout, with one heartbeat interval to spare.
        heartbeats_per_timeout = int(self.election_timeout_min_s / self.heartbeat_interval_s)
        return max(1, heartbeats_per_timeout - 1)

    @property
    def learner_leader_timeout_s(self) -> float:
        """How long a learner waits for a heartbeat before it forgets the leader. Learners get heartbeats in turn."""
        return 2 * self.election_timeout_max_s

    def __post_init__(self) -> None:
        assert 0 < self.heartbeat_interval_s < self.election_timeout_min_s <= self.election_timeout_max_s, (
            "heartbeats come more often than elections"
        )
        assert self.append_bytes_max > 0 and self.snapshot_chunk_bytes > 0 and self.inflight_appends_max > 0
