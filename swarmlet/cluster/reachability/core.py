"""Pure decisions on which address this node advertises, and at which address it dials each peer.

An address counts only after a TLS handshake has proved which node is behind it. Private addresses repeat from one
network to the next, and the public address of a home leads to its router.
"""

from collections.abc import Sequence, Set
from math import inf

from msgspec import Struct

from swarmlet._util.backoff import Backoff
from swarmlet.model.ids import NO_ADDRESS, Address, is_private_address
from swarmlet.model.observed import Liveness, ObservedNode

RECHECK_BACKOFF = Backoff(initial_s=2.0, max_s=15.0)
"""The delay between address checks of a peer that does not respond."""
IMPROVE_EVERY_S = 300.0
"""The interval between attempts to find a better address for a peer that is already reachable."""


class DialBackReport(Struct, frozen=True):
    """The result of a Raft voter's attempt to connect back to a node, at that node's request."""

    source: Address | None
    """The address from which the request came, with the node's peer port."""
    reached: tuple[Address, ...]
    """The node's addresses at which the voter could connect to it."""


def find_public_address(
    configured: Address, previous: Address | None, reports: Sequence[DialBackReport]
) -> Address | None:
    """Return the address to advertise instead of the configured one, if a voter needs another.

    None means that the configured address is fine. `NO_ADDRESS` means that this node does not accept connections.
    `previous` is the earlier result, and each report says at which addresses one voter could connect to this node.
    """
    if not reports:
        return previous

    reached: set[Address] = set()
    for report in reports:
        reached.update(report.reached)
    # A voter that reached no address is ignored if it should be able to use an address that worked for another voter.
    # Otherwise this node cannot be dialled from that voter's network.
    failed_reports = (report for report in reports if not report.reached)
    if any(not _should_reach(report.source, reached) for report in failed_reports):
        return NO_ADDRESS

    # Find the voters that could not reach the configured address, but reached this node at the source address of its
    # request, such as the public address of a NAT with port forwarding.
    missed_configured = (report for report in reports if configured not in report.reached)
    usable = [report.source for report in missed_configured if report.source and report.source in report.reached]
    # Never replace a public address with a private one. Only nodes in the same network could use it, and they find it
    # among this node's other addresses.
    if usable and not _is_private(configured):
        usable = [address for address in usable if not _is_private(address)]
    if usable:
        # Prefer a public address.
        return min(usable, key=lambda address: (_is_private(address), address))
    # Keep the previous address while it works, since the voter that needed it may be only temporarily absent.
    return previous if previous in reached else None


def _should_reach(source: Address | None, reached: Set[Address]) -> bool:
    """Return whether a voter ought to be able to use any of the addresses that other voters have reached.

    `source` is this node's address as that voter sees it. It reveals the voter's IP family, and whether the voter is in
    the same private network.
    """
    if source is None:
        return any(not _is_private(address) for address in reached)
    uses_ipv6 = ":" in source.host
    same_family = (address for address in reached if (":" in address.host) == uses_ipv6)
    # A voter in the private network can use any address. Any other voter needs a public one.
    return any(_is_private(source) or not _is_private(address) for address in same_family)


def _is_private(address: Address) -> bool:
    return is_private_address(address.host)


def list_candidates(node: ObservedNode, seed: Address | None) -> tuple[Address, ...]:
    """Return a peer's addresses, private ones first. `seed` is a `join` address at which it has responded."""
    addresses = [node.address, *node.connectivity.other_addresses]
    if seed:
        addresses.append(seed)
    distinct_addresses = dict.fromkeys(addresses)
    return tuple(sorted(distinct_addresses, key=lambda address: not is_private_address(address.host)))


class PeerRoute(Struct):
    """The results of this node's checks of one peer's addresses."""

    candidates: tuple[Address, ...] = ()
    """The peer's known addresses, in order of preference."""
    liveness: Liveness = Liveness.ALIVE
    verified: Address | None = None
    """The best address at which the peer was last reached."""
    checked_at: float = -inf
    """The time of the last check, or `-inf` if a check is due at once."""
    failures: int = 0
    """Consecutive checks in which no address worked."""
    is_doubted: bool = False
    """Whether the peer has failed to respond since the last check."""

    def update(self, candidates: tuple[Address, ...], liveness: Liveness) -> None:
        """Apply the peer's addresses and liveness from gossip. A check is due at once if they changed or it is back."""
        has_returned = liveness is Liveness.ALIVE and self.liveness is not Liveness.ALIVE
        has_last_check_failed = self.failures > 0
        if candidates != self.candidates or (has_returned and has_last_check_failed):
            self.checked_at = -inf
        if self.verified not in candidates:
            self.verified = None
        self.candidates = candidates
        self.liveness = liveness

    def is_check_due(self, now: float, *, may_be_indirect: bool) -> bool:
        """Return whether to test the peer's addresses now.

        `may_be_indirect` says whether the peer could also be reached without dialling it, such as through a gateway
        node. A peer with a single address and no such alternative is never tested.
        """
        if len(self.candidates) == 1 and not may_be_indirect:
            return False
        if self.is_doubted or self.liveness is Liveness.DEAD:
            return now - self.checked_at >= RECHECK_BACKOFF.delay_s(self.failures + 1)
        # The candidates are sorted by preference. If a worse one is in use, retry the better ones occasionally.
        is_best = self.verified == self.candidates[0] and not self.failures
        return self.checked_at == -inf or (not is_best and now - self.checked_at >= IMPROVE_EVERY_S)

    def record_check(self, working: Address | None, now: float) -> None:
        """Record the best address that works, if any."""
        self.checked_at = now
        self.is_doubted = False
        if working:
            self.verified = working
            self.failures = 0
        else:
            self.failures += 1

    def select(self, node: ObservedNode, *, may_be_indirect: bool) -> Address:
        """Return the address to dial, or `NO_ADDRESS` to rely on the peer's own connections or on a gateway.

        `may_be_indirect` says whether the peer can be reached without dialling it. If not, a failing address is still
        returned, since only the peer's agent may be down while its data plane responds.
        """
        # A peer that says it accepts no connections is dialled only once a check has found a working address.
        is_unproven = self.verified is None and node.connectivity.is_outbound_only
        if may_be_indirect and (self.failures or is_unproven):
            return NO_ADDRESS
        return self.verified or node.address
