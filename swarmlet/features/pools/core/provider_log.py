"""The leader's in-memory record of its calls to a node pool's cloud provider.

Losing the record in a leader change delays decisions, but never makes them unsafe.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from math import inf

from msgspec import Struct, field

from swarmlet._util.backoff import Backoff
from swarmlet.features.machines.providers.interface import Server

BUSY_POLL_S = 30.0
"""The interval between server listings while a machine cannot progress without a new listing."""
IDLE_POLL_S = 900.0
"""The interval between server listings at all other times."""
CALL_BACKOFF = Backoff(BUSY_POLL_S, IDLE_POLL_S)
LISTINGS_KEPT = 5
"""How many consecutive listings must lack a server before it counts as gone, if no delete call succeeded."""


class Listing(Struct, frozen=True):
    """The servers that a provider reported with this cluster's ID."""

    started_at: float
    servers: Mapping[str, Sequence[Server]]
    """Keyed by machine ID."""
    problems: Mapping[str, str] = {}
    """Why servers are not running, by server ID."""


class CallRecord(Struct):
    """The state of a provider call that may be repeated."""

    is_running: bool = False
    ended_at: float = -inf
    repeats: int = 0
    """The number of ended calls, which determines the back-off. The caller resets it after a successful listing."""
    error: Exception | None = None

    @property
    def retry_at(self) -> float:
        """The earliest time of the next call."""
        if self.is_running:
            return inf
        # Even without a failure, the back-off's first delay applies as the polling interval.
        return self.ended_at + CALL_BACKOFF.delay_s(max(self.repeats, 1))

    def finish(self, now: float, result: object) -> None:
        """Record that the call has ended."""
        self.is_running = False
        self.ended_at = now
        self.repeats = self.repeats + 1
        self.error = result if isinstance(result, Exception) else None


class ProviderLog(Struct):
    """The running calls to one pool's provider, and the results that still matter."""

    listing_call: CallRecord = field(default_factory=CallRecord)
    listings: deque[Listing] = field(default_factory=lambda: deque(maxlen=LISTINGS_KEPT))
    creates: dict[str, Server | Exception | None] = field(default_factory=dict)
    """The result of each `create_server` call, by machine ID. None while the call is running."""
    deletes: dict[Server, CallRecord] = field(default_factory=dict)

    @property
    def latest(self) -> Listing:
        """The last successful listing; an empty and infinitely old one if there is none."""
        return self.listings[-1] if self.listings else Listing(-inf, {})

    def has_been_absent(self, machine_id: str, since: float) -> bool:
        """Return whether the last `LISTINGS_KEPT` listings all began after `since` and show no server of a machine."""
        if len(self.listings) != LISTINGS_KEPT:
            return False
        return all(listing.started_at >= since and machine_id not in listing.servers for listing in self.listings)

    def find_lasting_problem(self, machine_id: str, since: float) -> str:
        """Return why a machine's server is not running, if the last `LISTINGS_KEPT` listings after `since` agree.

        One listing is no proof: it may lag behind the creation, and a new server may be off before its first start.
        """
        if len(self.listings) != LISTINGS_KEPT or self.listings[0].started_at < since:
            return ""
        for listing in self.listings:
            if any(server.id not in listing.problems for server in listing.servers.get(machine_id, ())):
                return ""
        servers = self.latest.servers.get(machine_id)
        return self.latest.problems[servers[0].id] if servers else "the provider does not list it"
