"""Lifeguard's dynamic suspicion timeout (section IV-B): how long a suspect has to refute.

The timeout starts long and shrinks with the logarithm of the independent confirmations, because a single accuser may
itself be the slow node while many are rarely all wrong. A closed port shortens the timeout without any confirmation.
"""

import math

from msgspec import Struct, field

from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.model.ids import NodeId


class Suspicion(Struct):
    """The timer after which a suspected node is declared dead."""

    since: float
    min_s: float
    max_s: float
    confirmations_expected: int
    """Confirmations needed for the minimum timeout. 0 in a two-node cluster, where the maximum applies."""
    accusers: set[NodeId] = field(default_factory=set)

    @classmethod
    def begin(
        cls, settings: GossipSettings, accuser: NodeId, nodes: int, now: float, round_trip_s: float = 0.0
    ) -> "Suspicion":
        """Start a suspicion with timeouts scaled to the cluster size, plus the round trip that a refutation takes."""
        # A broadcast needs log(N) rounds to reach all nodes, so a refutation gets proportionally more time.
        scale = max(1.0, math.log10(max(1, nodes)))
        possible_confirmations = max(0, nodes - 2)  # all nodes except the suspect and the first accuser
        return cls(
            since=now,
            min_s=settings.suspicion_min_s * scale + round_trip_s,
            max_s=settings.suspicion_max_s * scale + round_trip_s,
            confirmations_expected=min(settings.suspicion_confirmations, possible_confirmations),
            accusers={accuser},
        )

    @property
    def confirmations(self) -> int:
        """The number of accusers besides the first."""
        return len(self.accusers) - 1

    @property
    def deadline(self) -> float:
        """The time at which the suspect is declared dead."""
        return self.since + self.timeout_s()

    def timeout_s(self) -> float:
        """Return the suspicion timeout for the current number of confirmations."""
        if self.confirmations_expected == 0:
            return self.max_s
        # The timeout falls from `max_s` to `min_s` with the logarithm of the confirmations.
        share = math.log(self.confirmations + 1) / math.log(self.confirmations_expected + 1)
        return max(self.min_s, self.max_s - (self.max_s - self.min_s) * share)

    def confirm(self, accuser: NodeId) -> bool:
        """Add an accuser. Return True if the accuser is new and shortens the timeout, and so is worth broadcasting."""
        if accuser in self.accusers or self.confirmations >= self.confirmations_expected:
            return False
        self.accusers.add(accuser)
        return True

    def shorten(self, timeout_s: float) -> None:
        """Cap the suspicion timeout at `timeout_s`."""
        self.max_s = min(self.max_s, timeout_s)
        self.min_s = min(self.min_s, timeout_s)


SILENT_INTERVALS = 2
"""Probe intervals without any packet after which this node is isolated. Three peers would have sent several."""
PEERS_MIN = 3
"""With fewer peers, total silence is not taken as isolation, since all peers may really have failed."""


class IsolationDetector:
    """Detection that this node receives nothing at all, in which case it declares no peer dead.

    - Any datagram, stream response or exchange from any peer counts as contact.
    - The rule is off with fewer than three peers, since all of them may really have failed.
    - After `isolation_max_s` this node trusts its own observations again.
    - When contact resumes, running suspicions are extended by the time in which no refutation could arrive.

    This is the network counterpart of `Gossip._compensate_for_stall`, which handles a stalled process.
    """

    def __init__(self, settings: GossipSettings, now: float) -> None:
        self._isolated_after_s = SILENT_INTERVALS * settings.probe_interval_s
        self._isolation_max_s = settings.isolation_max_s
        self._heard_at = now

    def record_contact(self, now: float) -> float:
        """Record contact with a peer. Return the length of the isolation that this ends, or 0."""
        gap_s = now - self._heard_at
        self._heard_at = now
        return gap_s if gap_s >= self._isolated_after_s else 0.0

    def isolated_until(self, peers: int, now: float) -> float:
        """Return until when this node must not declare peers dead; `now` if it is not isolated."""
        if peers < PEERS_MIN or now - self._heard_at < self._isolated_after_s:
            return now
        return self._heard_at + self._isolation_max_s
