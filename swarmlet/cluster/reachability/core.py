"""Decisions about addresses. Pure.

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
"""Between the checks of a peer that does not respond."""
IMPROVE_EVERY_S = 300.0
"""Between the attempts to find a better address than the one that works."""


class DialBackReport(Struct, frozen=True):
    """A voter's attempt to connect to the node that asked for it."""

    source: Address | None
    """The address from which the request came, with the node's peer port."""
    reached: tuple[Address, ...]


def find_public_address(
    configured: Address, previous: Address | None, reports: Sequence[DialBackReport]
) -> Address | None:
    """Return the address to advertise instead of the configured one, if a voter needs another.

    `NO_ADDRESS` means that some voter cannot connect to this node at all, through no fault of its own.
    """
    if not reports:
        return previous

    reached: set[Address] = set()
    for report in reports:
        reached.update(report.reached)
    if any(not report.reached and not _should_reach(report.source, reached) for report in reports):
        return NO_ADDRESS

    # Find the voters that missed the configured address, but reached the one that this node connects from.
    missed = (report for report in reports if configured not in report.reached)
    needed = [report.source for report in missed if report.source in report.reached]
    # A neighbor finds a private address among the others, and nobody else could use it.
    usable = [address for address in needed if address and (_is_private(configured) or not _is_private(address))]
    if usable:
        return min(usable, key=lambda address: (_is_private(address), address))
    # The voter that needed the previous address may only be absent.
    return previous if previous in reached else None


def _should_reach(source: Address | None, reached: Set[Address]) -> bool:
    """Return whether a voter that sees this node as `source` could use an address that works for another voter."""
    if source is None:
        return not all(map(_is_private, reached))
    same_family = (address for address in reached if (":" in address.host) == (":" in source.host))
    return any(_is_private(source) or not _is_private(address) for address in same_family)


def _is_private(address: Address) -> bool:
    return is_private_address(address.host)


def list_candidates(node: ObservedNode, seed: Address | None) -> tuple[Address, ...]:
    """Return a peer's addresses, private ones first. `seed` is a `join` address at which it has responded."""
    addresses = dict.fromkeys((node.address, *node.connectivity.other_addresses, *([seed] if seed else [])))
    return tuple(sorted(addresses, key=lambda address: not is_private_address(address.host)))


class PeerRoute(Struct):
    """What this node has found out about one peer's addresses."""

    candidates: tuple[Address, ...] = ()
    liveness: Liveness = Liveness.ALIVE
    verified: Address | None = None
    checked_at: float = -inf
    failures: int = 0
    """Consecutive checks in which no address worked."""
    is_doubted: bool = False
    """Whether the peer has failed to respond since the last check."""

    def update(self, candidates: tuple[Address, ...], liveness: Liveness) -> None:
        """Take in what gossip reports. New addresses, and those of a peer that has returned, are checked at once."""
        has_returned = liveness is Liveness.ALIVE and self.liveness is not Liveness.ALIVE and self.failures
        if candidates != self.candidates or has_returned:
            self.checked_at = -inf
        if self.verified not in candidates:
            self.verified = None
        self.candidates = candidates
        self.liveness = liveness

    def is_check_due(self, now: float, *, may_be_indirect: bool) -> bool:
        """Return whether to check the peer's addresses now. There is no need without an alternative."""
        if len(self.candidates) == 1 and not may_be_indirect:
            return False
        if self.is_doubted or self.liveness is Liveness.DEAD:
            return now - self.checked_at >= RECHECK_BACKOFF.delay_s(self.failures + 1)
        is_best = self.verified == self.candidates[0] and not self.failures
        return self.checked_at == -inf or (not is_best and now - self.checked_at >= IMPROVE_EVERY_S)

    def record_check(self, working: Address | None, now: float) -> None:
        """Record the best address that works, if any."""
        self.checked_at = now
        self.is_doubted = False
        self.verified, self.failures = (working, 0) if working else (self.verified, self.failures + 1)

    def select(self, node: ObservedNode, *, may_be_indirect: bool) -> Address:
        """Return the address to dial, or `NO_ADDRESS` to rely on the peer's own connections or on a gateway.

        Without that alternative, the last address that worked is kept: the data plane may still respond there.
        """
        is_unproven = self.verified is None and node.connectivity.is_outbound_only
        if may_be_indirect and (self.failures or is_unproven):
            return NO_ADDRESS
        return self.verified or node.address
