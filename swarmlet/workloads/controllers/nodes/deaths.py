"""When a node is gone: when a majority of the voters holds it for gone, each by its own failure detector.

Rules:
- One node's view never moves work, the leader's no more than another's: a cut near one node looks like the death of
  everyone behind it.
- A voter's opinion counts as long as it is fresh. A voter that says nothing (it may be the dead one) counts against the
  quorum by its silence alone; learners have no say. While voters are being replaced, both sets must agree.
- Nobody has an opinion of itself. A node that its agent stopped on purpose says so itself and needs no quorum.
- A voter that knows a node from the log but not at all by gossip holds it for gone once it has listened long enough.

Whether the host of an agent that does not answer is there: then its containers run on, and nothing has to move.
- A host that refuses a connection to its agent's port is there, and its agent is not. Only silence makes a host lost.
- Whoever is suspected is probed by TCP from that moment on, so that the answer is known before it is declared dead. One
  that was declared dead by others first is undecided until the first probe ends, a moment later.
- The latest probe counts: a host that falls silent after its agent is lost from then on. One that takes a connection
  after it refused some has its agent back in a moment. One that only ever took them has an agent that stands still:
  nobody knows what such a host does, and it counts as lost.
- An agent that is back is still gone in the other voters' opinions for a while; so long its host has been there.
- Nobody is probed by TCP for ever: once its agent's grace period is over it makes no difference.

Decision records 0038 and 0094.
"""

from collections.abc import Iterable, Mapping
from enum import Enum, auto

from msgspec import Struct

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness, ObservedState
from swarmlet.model.voting import majority

FRESH_S = 3.0
"""An opinion is repeated every second; two may get lost."""


class Opinion(Struct, frozen=True):
    gone: frozenset[NodeId]
    heard_at: float
    """In the clock of `now`."""


def held_for_gone(
    own: NodeId, observed: ObservedState, agreed: Iterable[NodeId], listened_s: float, unseen_after_s: float
) -> frozenset[NodeId]:
    """This node's opinion: whom its failure detector holds for dead, or never heard of in `listened_s`."""
    gone = {id_ for id_, node in observed.nodes.items() if node.liveness is Liveness.DEAD}
    if listened_s >= unseen_after_s:
        gone |= set(agreed) - observed.nodes.keys()
    return frozenset(gone - {own})


def agreed_gone(
    voter_sets: Iterable[frozenset[NodeId]], opinions: Mapping[NodeId, Opinion], now: float
) -> frozenset[NodeId]:
    """Whom a majority of every (non-empty) set of voters holds for gone."""
    fresh = {voter: opinion for voter, opinion in opinions.items() if now - opinion.heard_at <= FRESH_S}
    verdicts = [_majority_of(voters, fresh) for voters in voter_sets if voters]
    return frozenset.intersection(*verdicts) if verdicts else frozenset()


def _majority_of(voters: frozenset[NodeId], opinions: Mapping[NodeId, Opinion]) -> frozenset[NodeId]:
    said = [opinions[voter].gone for voter in voters if voter in opinions]
    accused = frozenset[NodeId]().union(*said)
    return frozenset(node for node in accused if sum(node in gone for gone in said) >= majority(len(voters)))


def voters_in_reach(own: NodeId, voters: frozenset[NodeId], observed: ObservedState) -> int:
    """How many of the voters answer as far as this node knows, itself included if it is one.

    Suspects don't count: a node that hears nobody suspects all, and declares nobody dead for a while.
    """
    return sum(voter == own or observed.liveness(voter) is Liveness.ALIVE for voter in voters)


TCP_PROBE_EVERY_S = 1.0
TCP_PROBE_WITHIN_S = 0.5
AT_ONCE_MAX = 32
"""Hosts probed by TCP side by side; each takes a few descriptors for half a second."""
SILENT = (Liveness.SUSPECT, Liveness.DEAD)


class TcpProbeResult(Enum):
    """How one ended."""

    REFUSED = auto()
    TAKEN = auto()
    UNANSWERED = auto()


class _Host(Struct):
    silent_since: float
    probed_at: float | None = None
    refused: bool = False
    back_at: float | None = None
    """Since when its agent is heard again."""


class HostPresence:
    def __init__(self, agent_grace_s: float) -> None:
        self._agent_grace_s = agent_grace_s
        self._hosts: dict[NodeId, _Host] = {}

    def observe(self, liveness: Mapping[NodeId, Liveness], now: float) -> list[NodeId]:
        """Whom to probe now, those who waited longest first."""
        silent = {node for node, each in liveness.items() if each in SILENT}
        self._hosts = {node: host for node, host in self._hosts.items() if node in silent or self._lingers(host, now)}
        for node in silent:
            if node not in self._hosts or self._hosts[node].back_at is not None:
                self._hosts[node] = _Host(now)
        due = [node for node in silent if self._is_due(self._hosts[node], now)]
        return sorted(due, key=lambda node: (self._hosts[node].probed_at or 0.0, node))[:AT_ONCE_MAX]

    @property
    def is_needed(self) -> bool:
        """Whether time may change something before anybody's liveness does."""
        return bool(self._hosts)

    def heard(self, node: NodeId, probe: TcpProbeResult, now: float) -> bool:
        """Whether that is news."""
        host = self._hosts.get(node)
        if host is None:
            return False
        refused = probe is TcpProbeResult.REFUSED or (probe is TcpProbeResult.TAKEN and host.refused)
        is_news = host.probed_at is None or host.refused != refused
        host.probed_at, host.refused = now, refused
        return is_news

    def there(self, now: float) -> frozenset[NodeId]:
        """Hosts that live without their agent."""
        return frozenset(node for node, host in self._hosts.items() if host.refused and self._matters(host, now))

    def undecided(self, now: float) -> frozenset[NodeId]:
        """Hosts of which nothing is known yet, but will be in a moment."""
        return frozenset(
            node
            for node, host in self._hosts.items()
            if host.probed_at is None and host.back_at is None and now - host.silent_since < 2 * TCP_PROBE_WITHIN_S
        )

    def _lingers(self, host: _Host, now: float) -> bool:
        """Of one that is no longer silent."""
        host.back_at = now if host.back_at is None else host.back_at
        return host.refused and now - host.back_at < FRESH_S

    def _is_due(self, host: _Host, now: float) -> bool:
        return self._matters(host, now) and (host.probed_at is None or now - host.probed_at >= TCP_PROBE_EVERY_S)

    def _matters(self, host: _Host, now: float) -> bool:
        return now - host.silent_since < self._agent_grace_s + TCP_PROBE_EVERY_S
