"""The lease protocol that ensures no two hosts use a floating IP at once. Pure: the caller passes the time.

A node sends a request at `t0` by its own clock, and its lease ends at `t0 + LEASE_S`. The request arrives at `t1` by
the leader's clock. The leader confirms its leadership, then rejects all other nodes until `t1 + LEASE_S + MARGIN_S`.
Since `t0` precedes `t1`, the lease ends first, however long messages take.

A new leader knows no grants, so it allows no acquisition for that long. It does renew leases meanwhile, so an election
causes no interruption. Two rules make that safe:
- A renewal counts only if its response arrives before the lease ends, so no other node can have held the IP in between.
- The leader evaluates a request as of `t1`, when it was certainly the leader. Later, a successor may have renewed a
  lease that looks expired.

Source: Gray and Cheriton, Leases (SOSP 1989), as in `model.exclusive`.
"""

from enum import StrEnum
from math import inf

from msgspec import Struct

LEASE_S = 1.6
"""Longer than `RENEW_S` plus an election (1 s). An election, a lease and the margin add up to less than 3 s."""
MARGIN_S = 0.2
"""Covers clock drift of up to `model.exclusive.DRIFT_MAX`, and the kernel's timer granularity."""
RENEW_S = 0.25
GRANTS_MAX = 256
"""The most floating IPs that a leader tracks at once."""


class LeaseOperation(StrEnum):
    """The operation in a floating IP lease request."""

    QUERY = "query"
    """Asks when the IP becomes free.

    It grants nothing, so a standby node needs neither a quorum round nor kernel changes.
    """
    ACQUIRE = "acquire"
    RENEW = "renew"
    RELEASE = "release"


class LeaseRequest(Struct, frozen=True):
    """A node's request to query, acquire, renew or release a floating IP lease."""

    verb: LeaseOperation
    address: str
    session: str
    """Changes with each agent start and each release, so that a delayed release cannot end a later lease."""

    @property
    def wants_grant(self) -> bool:
        """Whether the request acquires or renews a lease."""
        return self.verb in (LeaseOperation.ACQUIRE, LeaseOperation.RENEW)


class _Grant(Struct, frozen=True):
    session: str
    ends_at: float


class LeaseGrantor:
    """The leader's record of floating IP leases during one Raft term."""

    def __init__(self, term: int, now: float) -> None:
        """`now` is any time after the election."""
        self.term = term
        self._earlier_terms_expire_at = now + LEASE_S + MARGIN_S
        """When all leases from earlier terms have expired."""
        self._grants: dict[str, _Grant] = {}

    def handle_request(self, request: LeaseRequest, arrived_at: float) -> float:
        """Process a lease request and return the seconds that the node must wait; 0 means success.

        Before a grant, the caller must have confirmed its leadership.
        """
        # An IP without a grant is treated as if the requester had held it long ago.
        no_grant = _Grant(request.session, -inf)
        grant = self._grants.get(request.address, no_grant)
        is_own = grant.session == request.session
        if request.verb is LeaseOperation.RELEASE:
            if is_own:
                self._grants.pop(request.address, None)
            return 0.0
        if grant is no_grant and len(self._grants) >= GRANTS_MAX:
            return inf  # the table is full, so a further IP is refused

        # The current holder need not wait. Any other node waits until the holder's grant ends.
        free_at = -inf if is_own else grant.ends_at
        if request.verb is not LeaseOperation.RENEW:
            # A new leader does not know the grants of its predecessors, so it waits until they have expired.
            # A renewal need not wait. The requester discards a renewal that arrives after its lease has ended, and
            # until that end no other node can hold the IP.
            free_at = max(free_at, self._earlier_terms_expire_at)
        if arrived_at < free_at:
            return free_at - arrived_at

        if request.wants_grant:
            ends_at = max(grant.ends_at, arrived_at + LEASE_S + MARGIN_S)
            self._grants[request.address] = _Grant(request.session, ends_at)
        return 0.0


class LeaseClient:
    """A node's side of the lease protocol for one floating IP. At most one request is in flight."""

    def __init__(self, address: str, name: str) -> None:
        """`name` must be unique for each start of each agent."""
        self._address = address
        self._name = name
        self._release_count = 0
        self._requested_at = -inf
        self._ends_at = -inf
        self._is_ip_free = False
        """Whether the leader's last response said that no other node holds the IP."""
        self.next_request_at = -inf
        """When the next request is due."""

    def holds_lease(self, now: float) -> bool:
        """Return whether this node holds an unexpired lease."""
        return now < self._ends_at

    def next_request(self, now: float) -> LeaseRequest:
        """Build the next request (renew, acquire or query) and schedule the following one."""
        if self.holds_lease(now):
            verb = LeaseOperation.RENEW
        elif self._is_ip_free:
            verb = LeaseOperation.ACQUIRE
        else:
            verb = LeaseOperation.QUERY

        self._requested_at = now
        self.next_request_at = now + RENEW_S
        self._is_ip_free = False
        return self._request(verb)

    def handle_response(self, request: LeaseRequest, wait_s: float, now: float) -> bool:
        """Process the leader's response.

        Return whether it grants a new lease, which counts from the time of the request.
        """
        if request.verb is LeaseOperation.RENEW:
            # A renewal that arrives after the lease has ended is void: another node may have held the IP in the gap.
            is_in_time = self.holds_lease(now)
        else:
            is_in_time = now < self._requested_at + LEASE_S
        is_accepted = wait_s == 0
        if request.wants_grant and is_accepted and is_in_time:
            self._ends_at = self._requested_at + LEASE_S
            return True

        # No lease was gained. Ask again as soon as the IP becomes free, or at the regular interval if that is sooner.
        self._is_ip_free = is_accepted  # if so, the next request acquires it
        self.next_request_at = min(self.next_request_at, now + wait_s)
        return False

    def release(self) -> LeaseRequest:
        """Give up the lease and return the release request. The caller must have unbound the IP first."""
        request = self._request(LeaseOperation.RELEASE)
        self._release_count += 1
        self._ends_at = -inf
        self._is_ip_free = False
        return request

    def _request(self, verb: LeaseOperation) -> LeaseRequest:
        """Build a request. Each release starts a new session, so that a delayed release cannot end a later lease."""
        return LeaseRequest(verb, self._address, f"{self._name}/{self._release_count}")
