"""Detection of identity conflicts: two live nodes with the same name, or two agents with the same node ID.

A duplicate ID (copied data directory, cloned machine) shows up in two ways:

- The agent receives a newer announcement of itself at another address, or repeatedly at its own address, although one
  refutation would supersede any earlier run of the agent for good.
- Other nodes see the node move to another address and back, with a new generation each time.

The two agents would supersede each other as fast as gossip spreads, so an agent that has detected a duplicate
rate-limits its refutations and reports the duplicate with each. Other reports are made once; resolving a conflict is up
to the operator.
"""

from collections.abc import Callable, Hashable
from math import inf
from typing import TypeVar

from swarmlet.cluster.gossip.core.codec import UnsupportedGossipVersion, WrongCluster, decode_exchange, decode_packet
from swarmlet.cluster.gossip.core.events import (
    ConflictKind,
    DuplicateNodeSeen,
    Effect,
    IncompatiblePeer,
    MalformedPacket,
    NodeIdentityConflict,
)
from swarmlet.cluster.gossip.core.members import LIVE, MemberEntry
from swarmlet.cluster.gossip.core.messages import ExchangeState, Member, Packet, VersionRange
from swarmlet.cluster.gossip.core.shared import GossipComponent, SharedGossipState
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Address

REPORTED_MAX = 1000
"""Maximum number of problems remembered in order to report each only once."""
ADDRESS_FLAP_WINDOW_S = 60.0
"""A node that returns to its previous address with a new generation within this time is a duplicate."""
DUPLICATE_REFUTE_INTERVAL_S = 5.0
"""Minimum interval between refutations of a duplicate node."""
EARLIER_RUNS_MAX = 3
"""How many announcements with this node's ID and address but a higher generation are tolerated per window.

A few may be leftovers of earlier runs of this agent. More mean that a second agent is running with the same ID.
"""
EARLIER_RUNS_WINDOW_S = 30.0


class ProblemReporter(GossipComponent):
    """Base of the components that report each problem to the operator only once."""

    def __init__(self, shared: SharedGossipState) -> None:
        super().__init__(shared)
        self._reported: set[Hashable] = set()

    def _report_once(self, key: Hashable, effect: Effect) -> None:
        """Emit the effect, unless a problem with this key was reported before or too many problems were."""
        if key not in self._reported and len(self._reported) < REPORTED_MAX:
            self._reported.add(key)
            self._effects.append(effect)


class ConflictDetector(ProblemReporter):
    """Detector of duplicate node names and node IDs."""

    def __init__(self, shared: SharedGossipState) -> None:
        super().__init__(shared)
        self._duplicate_refuted_at = -inf
        """When this node last refuted an announcement by another agent with the same node ID."""
        self._higher_generation_count = 0
        self._count_window_started_at = -inf

    def check_duplicate_name(self, member: Member) -> None:
        """Report a conflict if another live node has this member's name."""
        if member.liveness in LIVE:
            for other in self._members.members_with_same_name(member):
                self._report(ConflictKind.NAME, *sorted((other, member), key=lambda node: node.node_id))

    def check_address_flap(self, entry: MemberEntry, member: Member, now: float) -> None:
        """Report a duplicate ID if a peer flaps between two addresses. Call before applying the announcement."""
        before = entry.member
        if before.address == member.address or before.generation == member.generation:
            return
        # The peer seems to have restarted at another address. A quick return to the address before means that two
        # agents take turns in announcing the same ID.
        if entry.moved_from == member.address and now - entry.moved_at < ADDRESS_FLAP_WINDOW_S:
            self._report(ConflictKind.NODE_ID, before, member)
        entry.moved_from = before.address
        entry.moved_at = now

    def check_duplicate_node(self, local: Member, claimed: Member, now: float) -> bool:
        """Check whether another agent announced this node's ID, and return whether to refute the announcement now."""
        # Count recent announcements with a higher generation. A few of them at this node's own address may be leftovers
        # of earlier runs of this agent, and are simply refuted.
        if now - self._count_window_started_at > EARLIER_RUNS_WINDOW_S:
            self._higher_generation_count = 0
            self._count_window_started_at = now
        if claimed.generation > local.generation:
            self._higher_generation_count += 1
        if claimed.address == local.address and self._higher_generation_count <= EARLIER_RUNS_MAX:
            return True

        # Another agent runs with this ID. Limit the refutations, or the two agents would override each other nonstop.
        self._report(ConflictKind.NODE_ID, local, claimed)
        if now - self._duplicate_refuted_at < DUPLICATE_REFUTE_INTERVAL_S:
            return False
        self._duplicate_refuted_at = now
        self._effects.append(DuplicateNodeSeen(claimed.address))
        return True

    def _report(self, kind: ConflictKind, first: Member, second: Member) -> None:
        """Report a conflict between two nodes once, regardless of the order in which they are given."""
        by_name = kind is ConflictKind.NAME
        # Two nodes with the same name differ in their IDs, and two agents with the same ID in their addresses.
        low, high = sorted((first.node_id, second.node_id) if by_name else (str(first.address), str(second.address)))
        self._report_once((kind, low, high), NodeIdentityConflict(kind, first.name, first, second))


T = TypeVar("T")


class PacketDecoder(ProblemReporter):
    """Decoder of incoming gossip that counts and drops invalid input instead of raising.

    A node with no protocol version in common is also reported, once, because it needs an upgrade.
    """

    def decode_datagram(self, payload: bytes, source: Address, sender: NodeId | None) -> Packet | None:
        """Decode a datagram, or return None if it is invalid or not from the authenticated `sender`."""
        packet = self._try_decode(decode_packet, payload, source)
        return packet if packet and self._is_authentic_sender(packet.sender, sender) else None

    def decode_exchange_state(self, payload: bytes, sender: NodeId | None) -> ExchangeState | None:
        """Decode a state exchange, or return None if it is invalid or not from the authenticated `sender`."""
        state = self._try_decode(decode_exchange, payload, None)
        return state if state and self._is_authentic_sender(state.sender, sender) else None

    def is_compatible(self, member: Member) -> bool:
        """Return whether the member shares a protocol version with this node, and report it if not."""
        if member.versions.overlaps(self._local.versions):
            return True
        self._counters.incompatible_members += 1
        self._report(member.node_id, member.address, member.versions)
        return False

    def _is_authentic_sender(self, claimed: NodeId, authenticated: NodeId | None) -> bool:
        """Return whether the sender named in a packet is the authenticated sender and has not been removed."""
        signers = self._local.signers
        if signers is None:
            return True  # the simulator trusts every peer
        if claimed == authenticated and not signers.is_removed(claimed):
            return True
        self._counters.senders_refused += 1
        return False

    def _try_decode(
        self, decode: Callable[[bytes, str, VersionRange], T], payload: bytes, source: Address | None
    ) -> T | None:
        """Decode a payload with the given function. On failure, count the cause and return None."""
        try:
            return decode(payload, self._local.cluster, self._local.versions)
        except MalformedPacket:
            self._counters.malformed += 1
        except WrongCluster:
            self._counters.foreign_cluster += 1
        except UnsupportedGossipVersion as error:
            self._counters.foreign_version += 1
            self._report(error.sender, source, VersionRange(error.version, error.version))
        return None

    def _report(self, node_id: NodeId, address: Address | None, theirs: VersionRange) -> None:
        """Report once that a node supports none of this node's gossip protocol versions."""
        self._report_once((node_id, theirs), IncompatiblePeer(node_id, address, theirs, self._local.versions))
