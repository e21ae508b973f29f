"""How long a suspect has to refute: Lifeguard's dynamic suspicion timeout (Lifeguard, section IV-B).

The wait starts long and shrinks with the logarithm of independent confirmations, because many accusers are
hardly ever all wrong, while a single one may well be the slow node itself. A port that was refused is evidence
of another kind: it shortens the wait without any confirmation.
"""

import math

from msgspec import Struct, field

from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.model.ids import NodeId


class Suspicion(Struct):
    since: float
    min_s: float
    max_s: float
    confirmations_wanted: int
    """0: nobody could confirm (a cluster of two), the wait stays at its maximum."""
    accusers: set[NodeId] = field(default_factory=set)

    @classmethod
    def begin(cls, settings: GossipSettings, accuser: NodeId, nodes: int, now: float) -> "Suspicion":
        # News needs log(N) rounds to reach everyone, so a refutation is given time in proportion.
        scale = max(1.0, math.log10(max(1, nodes)))
        return cls(
            now,
            settings.suspicion_min_s * scale,
            settings.suspicion_max_s * scale,
            min(settings.suspicion_confirmations, max(0, nodes - 2)),
            {accuser},
        )

    @property
    def confirmations(self) -> int:
        return len(self.accusers) - 1

    @property
    def deadline(self) -> float:
        return self.since + self.timeout_s()

    def timeout_s(self) -> float:
        if self.confirmations_wanted == 0:
            return self.max_s
        share = math.log(self.confirmations + 1) / math.log(self.confirmations_wanted + 1)
        return max(self.min_s, self.max_s - (self.max_s - self.min_s) * share)

    def confirm(self, accuser: NodeId) -> bool:
        """True when this accuser is a new one and still counts: only then is it worth telling others."""
        if accuser in self.accusers or self.confirmations >= self.confirmations_wanted:
            return False
        self.accusers.add(accuser)
        return True

    def shorten(self, timeout_s: float) -> None:
        self.max_s = min(self.max_s, timeout_s)
        self.min_s = min(self.min_s, timeout_s)


SILENT_INTERVALS = 2
"""Of probes: with at least three peers this node is probed, and answered, several times in them."""
PEERS_MIN = 3


class Isolation:
    """Whether this node hears anybody at all: one that does not blames nobody, the fault is most likely its own.

    Rules:
    - Anything from any peer counts: a datagram, an answer over a stream, an exchange.
    - With few peers the rule is off: when all of two others are gone, silence is what is left of them.
    - Silence does not hold verdicts up for ever: after `isolation_max_s` this node believes what it sees, and is alone.
    - Who hears again gives running suspicions the time back in which no refutation could arrive.

    It does for a node whose messages are held up what `Gossip._notice_stall` does for one that stands still as a whole.
    """

    def __init__(self, settings: GossipSettings, now: float) -> None:
        self._isolated_after_s, self._isolation_max_s = (
            SILENT_INTERVALS * settings.probe_interval_s,
            settings.isolation_max_s,
        )
        self._heard_at = now

    def heard(self, now: float) -> float:
        """For how long nothing was heard before, where that was long enough to be isolated; else 0."""
        gap_s, self._heard_at = now - self._heard_at, now
        return gap_s if gap_s >= self._isolated_after_s else 0.0

    def isolated_until(self, peers: int, now: float) -> float:
        """Until when no verdict of this node counts; a time that is over where it hears."""
        if peers < PEERS_MIN or now - self._heard_at < self._isolated_after_s:
            return now
        return self._heard_at + self._isolation_max_s
