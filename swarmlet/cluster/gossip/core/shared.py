"""What all parts of the core share: this node, its members, how far it trusts itself, and where effects are left.

This node says of itself where it is reached, and how often it had to say so. The generation numbers the starts of its
agent, the incarnation its announcements since. If peers hold a statement about this node that is as high as its own or
higher, the next announcement goes above it.
"""

from random import Random

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.cluster.gossip.core.events import Effect
from swarmlet.cluster.gossip.core.members import Members
from swarmlet.cluster.gossip.core.messages import Member
from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.cluster.gossip.core.signatures import Signers
from swarmlet.model.observed import Address, Liveness


class LocalNode:
    def __init__(self, member: Member, cluster: str, signers: Signers | None) -> None:
        self.node_id, self.versions, self.cluster = member.node_id, member.versions, cluster
        self.member = member
        """What this node says of itself now."""
        self.signers = signers

    @property
    def has_left(self) -> bool:
        return self.member.liveness is Liveness.LEFT

    def move(self, address: Address) -> None:
        self.member = replace(self.member, address=address, incarnation=self.member.incarnation + 1)

    def outbid(self, generation: int, incarnation: int) -> None:
        """Stand above a statement. A higher generation comes from an earlier start whose number we do not know."""
        if generation > self.member.generation:
            self.member = replace(self.member, generation=generation + 1, incarnation=0)
        elif generation == self.member.generation and incarnation >= self.member.incarnation:
            self.member = replace(self.member, incarnation=incarnation + 1)


class Awareness:
    """Local health: a node that seems slow itself gives others more time (Lifeguard, section IV-A).

    The score rises when probes fail without the nacks that should have come, when this node had to refute a suspicion
    or found that it had stood still, and when an answer comes late; it falls with every probe that succeeds in time.
    """

    def __init__(self, score_max: int) -> None:
        self.score = 0
        self._score_max = score_max

    def apply(self, delta: int) -> None:
        self.score = min(self._score_max, max(0, self.score + delta))

    @property
    def multiplier(self) -> int:
        """What this node's probe waits and interval are multiplied by."""
        return self.score + 1


LATENESS_GAIN = 1 / 8


class GossipPace:
    """Congestion control for the processor: a node that is woken late leaves longer pauses in what can wait.

    A host that is short of processor time shows it by small delays long before any answer is missed. The delay is the
    signal, as in TCP Vegas (Brakmo, Peterson 1995) and LEDBAT (RFC 6817). Decision record 0153.
    """

    def __init__(self, settings: GossipSettings) -> None:
        self._step_s, self._multiplier_max = settings.pace_step_s, settings.pace_max
        self._lateness_s = 0.0

    def woken(self, late_s: float) -> None:
        """One long stall counts for little: it is over."""
        self._lateness_s += LATENESS_GAIN * (min(late_s, self._step_s * self._multiplier_max) - self._lateness_s)

    @property
    def multiplier(self) -> float:
        """What the pauses between rounds of news and between prompted exchanges are multiplied by; 1 or more."""
        return max(1.0, self._lateness_s / self._step_s)


class GossipCounters(Struct):
    """What the gossip core counted since its start; read by metrics and tests, never by the core itself."""

    received: int = 0
    malformed: int = 0
    """Datagrams and exchanges that don't decode."""
    foreign_cluster: int = 0
    foreign_version: int = 0
    incompatible_members: int = 0
    """Announcements of nodes that share no protocol version with this one: they are not taken in."""
    own_echoes: int = 0
    """Said to come from ourselves: a join address that leads back here."""
    senders_refused: int = 0
    """Datagrams and exchanges that name another sender than their seal or stream proves, or a removed one."""
    claims_refused: int = 0
    """Announcements, verdicts and records without the signature that they need, or under a wrong name."""

    probes: int = 0
    probes_failed: int = 0
    late_answers: int = 0
    """Came after others had been asked to help: this host, that one or the network is overloaded."""
    probes_by_stream: int = 0
    stream_rescues: int = 0
    """Peers that no datagram reached and that answered over a stream: look at the network's UDP."""
    stalled_probes: int = 0
    """Probes of peers whose hosts took a connection while their agents said nothing; each made again."""
    refused_ports: int = 0
    suspicions: int = 0
    deaths: int = 0
    """Declared by this node, not heard of."""
    refutations: int = 0
    """Of claims that this node is suspect, dead or gone."""
    stalls: int = 0
    """Times this agent noticed that it had stood still."""

    exchanges: int = 0
    exchanges_failed: int = 0
    news_dropped: int = 0
    """Pushed out of a full queue before they were sent as often as they should."""
    members_refused: int = 0
    records_refused: int = 0
    copies_diverged: int = 0
    """Copies that differed from their owner's records although they lacked nothing; fetched anew."""


class Shared:
    def __init__(
        self, local: Member, cluster: str, settings: GossipSettings, rng: Random, signers: Signers | None = None
    ) -> None:
        self.settings, self.rng = settings, rng
        self.local = LocalNode(local, cluster, signers)
        self.members = Members(self.local.node_id, rng)
        self.awareness = Awareness(settings.awareness_max)
        self.pace = GossipPace(settings)
        self.effects: list[Effect] = []
        """Where all parts leave theirs; each step takes them along."""
        self.counters = GossipCounters()


class GossipPart:
    """One of the core's parts: they all work on the same things."""

    def __init__(self, shared: Shared) -> None:
        self._settings, self._rng, self._pace = shared.settings, shared.rng, shared.pace
        self._local, self._members, self._awareness = shared.local, shared.members, shared.awareness
        self._effects, self._counters = shared.effects, shared.counters
