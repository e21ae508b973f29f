"""The lease of a floating address, and why no two hosts ever use one at once. Pure: time is handed in.

Theory of operation. A node asks at `t0`, by its own clock; its lease ends at `t0 + LEASE_S`. The request arrives at
`t1`, by the leader's clock. The leader confirms that it still leads, and then refuses all other nodes until
`t1 + LEASE_S + MARGIN_S`. Since `t0` is before `t1`, the lease ends first, however long messages take.

A new leader knows no grants, so it lets nobody acquire an address for that long. It does renew leases meanwhile, and an
election therefore interrupts nothing. Two rules make that safe:
- A renewal counts only if its answer arrives before the lease ends. No other node can have had the address in between.
- The leader judges a request as of `t1`. It surely led then; later its successor may have renewed what looks expired.

Source: Gray and Cheriton, Leases (SOSP 1989), as in `model.exclusive`. Decision record 0141.
"""

from enum import StrEnum
from math import inf

from msgspec import Struct

LEASE_S = 1.6
"""Longer than `RENEW_S` and an election (1 s) together; an election, this and the margin are less than 3 s."""
MARGIN_S = 0.2
"""For clocks that drift by `model.exclusive.DRIFT_MAX`, and for the kernel's tick."""
RENEW_S = 0.25
GRANTS_MAX = 256
"""Addresses that a leader keeps at once."""


class Verb(StrEnum):
    QUERY = "query"
    """Asks when the address is free. It grants nothing, so a standby node costs neither a quorum nor its kernel."""
    ACQUIRE = "acquire"
    RENEW = "renew"
    RELEASE = "release"


class LeaseRequest(Struct, frozen=True):
    verb: Verb
    address: str
    session: str
    """A node begins a new one with each start and after each release: a late release can't end a later lease."""

    @property
    def wants_grant(self) -> bool:
        return self.verb in (Verb.ACQUIRE, Verb.RENEW)


class _Grant(Struct, frozen=True):
    session: str
    ends_at: float


class Lessor:
    """The leader's side, for one term."""

    def __init__(self, term: int, now: float) -> None:
        """`now`: any moment after the election."""
        self.term = term
        self._earlier_end_at = now + LEASE_S + MARGIN_S
        """When all leases of earlier terms are over."""
        self._grants: dict[str, _Grant] = {}

    def answer(self, request: LeaseRequest, arrived_at: float) -> float:
        """How many seconds the node has to wait; 0 is yes. Before a grant the caller has confirmed that it leads."""
        nobody = _Grant(request.session, -inf)
        grant = self._grants.get(request.address, nobody)
        is_own = grant.session == request.session
        if request.verb is Verb.RELEASE:
            if is_own:
                self._grants.pop(request.address, None)
            return 0.0
        if grant is nobody and len(self._grants) >= GRANTS_MAX:
            return inf
        free_at = -inf if is_own else grant.ends_at
        if request.verb is not Verb.RENEW:
            free_at = max(free_at, self._earlier_end_at)
        if arrived_at < free_at:
            return free_at - arrived_at
        if request.wants_grant:
            ends_at = max(grant.ends_at, arrived_at + LEASE_S + MARGIN_S)
            self._grants[request.address] = _Grant(request.session, ends_at)
        return 0.0


class Lessee:
    """A node's side, for one address. It has one request under way at most."""

    def __init__(self, address: str, name: str) -> None:
        """`name` differs for each start of each agent."""
        self._address, self._name, self._releases = address, name, 0
        self._asked_at = self._ends_at = -inf
        self._is_free = False
        self.ask_at = -inf
        """When the next request is due."""

    def holds(self, now: float) -> bool:
        return now < self._ends_at

    def ask(self, now: float) -> LeaseRequest:
        verb = Verb.RENEW if self.holds(now) else Verb.ACQUIRE if self._is_free else Verb.QUERY
        self._asked_at, self.ask_at, self._is_free = now, now + RENEW_S, False
        return self._request(verb)

    def answered(self, request: LeaseRequest, wait_s: float, now: float) -> bool:
        """Whether the node has a new lease, which counts from its request."""
        is_in_time = self.holds(now) if request.verb is Verb.RENEW else now < self._asked_at + LEASE_S
        if request.wants_grant and not wait_s and is_in_time:
            self._ends_at = self._asked_at + LEASE_S
            return True
        self._is_free, self.ask_at = not wait_s, min(self.ask_at, now + wait_s)
        return False

    def release(self) -> LeaseRequest:
        """The caller has taken the address off its link."""
        request = self._request(Verb.RELEASE)
        self._releases += 1
        self._ends_at, self._is_free = -inf, False
        return request

    def _request(self, verb: Verb) -> LeaseRequest:
        return LeaseRequest(verb, self._address, f"{self._name}/{self._releases}")
