"""File descriptor quotas for incoming connections. Pure: callers pass in the time and the limit.

- Descriptors run out first, so quotas count them. A share is reserved for the control plane (Raft log, engine, probes,
  outgoing peer calls); the rest is divided among external clients.
- Each kind of client has its own quota, so a flood of one kind does not affect the others. Within a quota, each
  stack and each port is limited to its share (`shares`).
- A client whose quota is exhausted is refused immediately. Refusals are counted and reported in `status`.
- A descriptor says little about memory, which has its own budget (`memory_budget`).
- Timeouts are set by the code that does the I/O.
"""

from msgspec import Struct

from swarmlet._util.memory_budget import BASE_BYTES, MemoryBudget
from swarmlet._util.shares import SharedLimit, is_within_share

DESCRIPTORS_USED_MAX = 65_536
"""The process could not serve more connections, even if the system allows more descriptors."""
# The fraction of all descriptors, and the maximum number, that is reserved for the agent's own work.
CONTROL_FRACTION = 0.25
CONTROL_MAX = 2_048

# Fractions of what remains after the control plane's share. Published ports get the remainder.
API_FRACTION = 0.10
API_MAX = 1_024
PEERS_FRACTION = 0.15
PEERS_MAX = 4_096
RELAYS_FRACTION = 0.25
RELAYS_MAX = 8_192
DATAGRAMS_FRACTION = 0.05
DATAGRAMS_MAX = 4_096
UNAUTHENTICATED_FRACTION = 0.05
UNAUTHENTICATED_MAX = 256

PORT_FACTOR = 3
"""A published port may grow until it holds this multiple of the descriptors that are still free.

For example, if the other ports leave 1,000 descriptors, one port may take 750 of them, and 250 stay free.
"""
WARNING_DURATION_S = 30.0
"""How long `status` reports a refused connection."""


class DescriptorReservation:
    """A reference-counted reservation of file descriptors for one client."""

    __slots__ = ("_descriptors", "_quota", "_reference_count", "_stack")

    def __init__(self, quota: "DescriptorQuota", descriptors: int, stack: str) -> None:
        self._quota = quota
        self._stack = stack
        self._descriptors = descriptors
        self._reference_count = 1

    def add_reference(self) -> "DescriptorReservation":
        """Increment the reference count and return self."""
        self._reference_count += 1
        return self

    def transfer_to(self, quota: "DescriptorQuota", now: float) -> bool:
        """Move the reservation to another quota. Return False and change nothing if that quota is exhausted."""
        if quota is not self._quota:
            # Charge the new quota, and discard the reservation that it returns: `self` will release that charge.
            if quota.reserve(self._descriptors, now, self._stack) is None:
                return False
            self._quota.give_back(self._stack, self._descriptors)
            self._quota = quota
        return True

    def release(self) -> None:
        """Decrement the reference count, and free the descriptors when it reaches zero."""
        assert self._reference_count > 0, "released more often than acquired"
        self._reference_count -= 1
        if not self._reference_count:
            self._quota.give_back(self._stack, self._descriptors)


class DescriptorQuota(SharedLimit):
    """A file descriptor quota for one kind of client."""

    def __init__(self, clients: str, limit: int) -> None:
        """Create a quota. `clients` is its label in `status`."""
        super().__init__(limit)
        self._label = clients
        self.refused = 0
        self._refused_at = float("-inf")

    def reserve(
        self, descriptors: int, now: float, stack: str = "", port_descriptors: int = 0
    ) -> DescriptorReservation | None:
        """Reserve descriptors for a stack, or count a refusal and return None if the quota is exhausted.

        `port_descriptors` is the number of descriptors that the requesting published port already holds.
        """
        if not self.has_capacity(descriptors, stack, port_descriptors):
            self.record_refusal(now)
            return None
        self.take(stack, descriptors)
        return DescriptorReservation(self, descriptors, stack)

    def has_capacity(self, descriptors: int, stack: str = "", port_descriptors: int = 0) -> bool:
        """Return whether a reservation fits within the limit and the shares of its stack and port."""
        return self.has_room(stack, descriptors) and is_within_share(
            port_descriptors, self.limit - self.used, PORT_FACTOR
        )

    def record_refusal(self, now: float) -> None:
        """Count a refused connection."""
        self.refused += 1
        self._refused_at = now

    def refusal_warning(self, now: float) -> str | None:
        """Return a warning for `status` if a connection was refused recently."""
        if now - self._refused_at > WARNING_DURATION_S:
            return None
        return (
            f"{self._label}: {self.refused} connections were refused so far, the last one just now: "
            f"their limit of {self.limit} file descriptors is reached (raise `ulimit -n`, or LimitNOFILE= of its unit)"
        )


class ConnectionBudget(Struct, frozen=True):
    """The file descriptor quotas for all kinds of incoming connections, and their memory budget."""

    api: DescriptorQuota
    published: DescriptorQuota
    """Listeners and clients of published ports."""
    peers: DescriptorQuota
    """Incoming connections from peers: gossip, Raft and API requests."""
    relays: DescriptorQuota
    """Clients relayed from other nodes to local tasks: the incoming connection and the one to the task."""
    datagrams: DescriptorQuota
    """Like `relays`, but for UDP, where one sender can create a flow per source port."""
    strangers: DescriptorQuota
    """Connections to the peer port that have not authenticated yet."""
    memory: MemoryBudget
    """In the agent, for anonymous API clients. In the data plane, for all user traffic."""

    @classmethod
    def from_descriptor_limit(cls, descriptors: int, memory_bytes_max: int = BASE_BYTES) -> "ConnectionBudget":
        """Divide the process's descriptor limit (RLIMIT_NOFILE) into quotas."""
        total = min(descriptors, DESCRIPTORS_USED_MAX)
        remaining = total - min(int(total * CONTROL_FRACTION), CONTROL_MAX)
        api = min(int(remaining * API_FRACTION), API_MAX)
        peers = min(int(remaining * PEERS_FRACTION), PEERS_MAX)
        relays = min(int(remaining * RELAYS_FRACTION), RELAYS_MAX)
        datagrams = min(int(remaining * DATAGRAMS_FRACTION), DATAGRAMS_MAX)
        strangers = min(int(remaining * UNAUTHENTICATED_FRACTION), UNAUTHENTICATED_MAX)
        return cls(
            api=DescriptorQuota("API", api),
            published=DescriptorQuota("published ports", remaining - api - peers - relays - datagrams - strangers),
            peers=DescriptorQuota("peers", peers),
            relays=DescriptorQuota("clients that other nodes relay here", relays),
            datagrams=DescriptorQuota("clients of UDP ports that other nodes relay here", datagrams),
            strangers=DescriptorQuota("unauthenticated clients on the peer port", strangers),
            memory=MemoryBudget(memory_bytes_max),
        )

    def problems(self, now: float) -> list[str]:
        """Return warnings about connections that were recently refused, or closed for lack of memory.

        Refusals of unauthenticated clients are harmless and omitted.
        """
        quotas = (self.api, self.published, self.peers, self.relays, self.datagrams)
        warnings = [quota.refusal_warning(now) for quota in quotas]
        warnings.append(self.memory.shedding_warning(now))
        return [warning for warning in warnings if warning is not None]
