"""State shared by the components of the gossip core: the local node, members, local health, counters and effects.

A node's generation counts the starts of its agent, and its incarnation the announcements since. If peers hold a
statement about this node that is at least as recent as its own, its next announcement supersedes that statement.
"""

from random import Random

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.cluster.gossip.core.events import Effect
from swarmlet.cluster.gossip.core.members import MemberTable
from swarmlet.cluster.gossip.core.messages import Member
from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.cluster.gossip.core.signatures import NodeSignatures
from swarmlet.model.observed import Address, Liveness


class LocalNode:
    """This node's identity and current membership state."""

    def __init__(self, member: Member, cluster: str, signers: NodeSignatures | None) -> None:
        self.node_id = member.node_id
        self.versions = member.versions
        self.cluster = cluster
        self.member = member
        """The state that this node currently announces."""
        self.signers = signers
        """Signs and verifies gossip messages. None in the simulator, where every peer is trusted."""

    @property
    def has_left(self) -> bool:
        """Whether this node has left the cluster."""
        return self.member.liveness is Liveness.LEFT

    def change_address(self, address: Address) -> None:
        """Change the advertised address and raise the incarnation."""
        self.member = replace(self.member, address=address, incarnation=self.member.incarnation + 1)

    def raise_incarnation_above(self, generation: int, incarnation: int) -> None:
        """Raise this node's generation or incarnation number, so that its state overrides a gossiped claim about it.

        The generation counts the starts of the agent, and the incarnation counts its announcements since the start.
        A claim can have a higher generation than this node if the agent has lost the number of its previous run.
        """
        if generation > self.member.generation:
            self.member = replace(self.member, generation=generation + 1, incarnation=0)
        elif generation == self.member.generation and incarnation >= self.member.incarnation:
            self.member = replace(self.member, incarnation=incarnation + 1)


class LocalHealthScore:
    """Lifeguard's local health score (section IV-A): a node that seems slow itself gives peers more time.

    0 is healthy. The score rises on signs that this node is slow: missing nacks, late acks, stalls of this process and
    false reports of its failure. The score falls with each probe that is answered in time.
    """

    def __init__(self, score_max: int) -> None:
        self.score = 0
        self._score_max = score_max

    def apply(self, delta: int) -> None:
        """Add `delta` to the score, within its bounds."""
        self.score = min(self._score_max, max(0, self.score + delta))

    @property
    def multiplier(self) -> int:
        """The factor applied to this node's probe timeouts and interval."""
        return self.score + 1


LATENESS_GAIN = 1 / 8
"""Weight of a new sample in the moving average of timer delays."""


class CpuBackoff:
    """Congestion control for the CPU: a node whose timers fire late slows down its non-urgent gossip.

    CPU starvation shows as small delays long before any ack is missed. Delay is the signal, as in TCP Vegas (Brakmo,
    Peterson 1995) and LEDBAT (RFC 6817).
    """

    def __init__(self, settings: GossipSettings) -> None:
        self._step_s = settings.pace_step_s
        self._multiplier_max = settings.pace_max
        self._average_delay_s = 0.0

    def record_timer_delay(self, late_s: float) -> None:
        """Record how late a timer fired. The sample is capped, so a single long stall has little effect."""
        sample_s = min(late_s, self._step_s * self._multiplier_max)
        self._average_delay_s += LATENESS_GAIN * (sample_s - self._average_delay_s)

    @property
    def multiplier(self) -> float:
        """The factor, at least 1, applied to the intervals between gossip rounds and triggered exchanges."""
        return max(1.0, self._average_delay_s / self._step_s)


class GossipCounters(Struct):
    """Event counts of the gossip core since its start, for metrics and tests only."""

    received: int = 0
    malformed: int = 0
    """Datagrams and exchanges that don't decode."""
    foreign_cluster: int = 0
    foreign_version: int = 0
    incompatible_members: int = 0
    """Rejected announcements of nodes that share no protocol version with this node."""
    own_echoes: int = 0
    """Packets with this node as sender, caused by a seed address that points to this node."""
    senders_refused: int = 0
    """Packets whose claimed sender is not the authenticated one, or is a removed node."""
    claims_refused: int = 0
    """Announcements, verdicts and records with a missing or invalid signature or a wrong name."""

    probes: int = 0
    probes_failed: int = 0
    late_acks: int = 0
    """Acks that arrived after indirect probing began, a sign of an overloaded host or network."""
    probes_by_stream: int = 0
    stream_rescues: int = 0
    """Probes that succeeded only over TCP, a sign of UDP problems."""
    stalled_probes: int = 0
    """Probes repeated because the peer's host accepted a connection while its agent was silent."""
    refused_ports: int = 0
    """Reports that a live peer's gossip port is closed."""
    suspicions: int = 0
    failures: int = 0
    """Peers that this node itself declared dead."""
    refutations: int = 0
    """Refuted claims that this node is suspect, dead or has left."""
    stalls: int = 0
    """Local stalls that this agent detected."""

    exchanges: int = 0
    exchanges_failed: int = 0
    broadcasts_dropped: int = 0
    """Broadcasts dropped from a full queue before reaching their transmit limit."""
    members_refused: int = 0
    records_refused: int = 0
    copies_diverged: int = 0
    """Local copies of a peer's records that were fetched again because they seemed complete but differed."""


class SharedGossipState:
    """The state that all components of the gossip core share."""

    def __init__(
        self, local: Member, cluster: str, settings: GossipSettings, rng: Random, signers: NodeSignatures | None
    ) -> None:
        self.settings = settings
        self.rng = rng
        self.local = LocalNode(local, cluster, signers)
        self.members = MemberTable(self.local.node_id, rng)
        self.local_health = LocalHealthScore(settings.awareness_max)
        self.cpu_backoff = CpuBackoff(settings)
        self.effects: list[Effect] = []
        """Effects emitted by the components, drained at the end of each step."""
        self.counters = GossipCounters()


class GossipComponent:
    """Base class that gives a component of the gossip core access to the shared state."""

    def __init__(self, shared: SharedGossipState) -> None:
        self._settings = shared.settings
        self._rng = shared.rng
        self._cpu_backoff = shared.cpu_backoff
        self._local = shared.local
        self._members = shared.members
        self._local_health = shared.local_health
        self._effects = shared.effects
        self._counters = shared.counters
