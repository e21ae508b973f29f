"""Load balancing across the endpoints of a route. No I/O: the caller supplies the time.

- The default is least connections from this proxy, with round robin among ties.
- An endpoint that fails to connect is avoided with exponential backoff (`FAILURE_BACKOFF`). Endpoints whose agent is
  unreachable, and distant endpoints, are used only as a last resort.
- A port that all endpoints refuse counts as closed, unless one of them has accepted a connection there or may still be
  starting.
- Sticky routes select by client address (rendezvous hashing: Thaler and Ravishankar 1998).
"""

from collections.abc import Collection, Iterator, Sequence
from hashlib import blake2b

from swarmlet._util.backoff import Backoff
from swarmlet.dataplane.protocol.port_stats import EndpointStats
from swarmlet.dataplane.protocol.table import DEFAULT_BALANCING, BalancingOptions, RoutedEndpoint

FAILURE_BACKOFF = Backoff(initial_s=1.0, max_s=30.0)
"""How long an endpoint is avoided after a failed connection. It starts short: the task's node judges its health."""

SILENCE_BACKOFF = Backoff(initial_s=15.0, max_s=120.0)
"""How long an endpoint is avoided after it failed to respond. Each new attempt on a hung task makes a client wait."""

EWMA_WEIGHT = 0.1
"""Weight of the latest sample in the moving average of connect times."""

REFUSED_S = 1.0
"""How long all endpoints must refuse a port before it counts as closed. A task's exit is reported within this time."""
OPEN_AFTER_S = 30.0
"""A task that has been ready this long has opened its ports. Without a health check, it is ready on start."""

EndpointKey = tuple[str, str, int]


class EndpointLoad:
    """Load balancer state for one endpoint. It outlives the table entry while connections use it."""

    __slots__ = (
        "active",
        "connected",
        "consecutive_failures",
        "endpoint",
        "failed",
        "key",
        "last_selected",
        "penalized_until",
        "refused_since",
        "responded_at",
        "silence_penalties",
        "took_s",
    )

    def __init__(self, endpoint: RoutedEndpoint) -> None:
        self.endpoint = endpoint
        self.key: EndpointKey = (endpoint.node, endpoint.task, endpoint.target_port)
        self.active = 0
        """The number of connections or requests that currently use the endpoint."""
        self.connected = 0
        """The total of successful connections."""
        self.failed = 0
        self.consecutive_failures = 0
        self.took_s = 0.0
        """Moving average of the connect time."""
        self.penalized_until = float("-inf")
        self.refused_since = float("inf")
        """When the current series of refused connections began, or infinity if there is none."""
        self.last_selected = 0
        """Sequence number of the last selection."""
        self.responded_at = float("-inf")
        """When the endpoint's last HTTP response began."""
        self.silence_penalties = 0
        """How often the endpoint has been penalized for not responding since its last HTTP response."""

    def record_response(self, now: float) -> None:
        """Record an HTTP response, which ends a penalty for silence."""
        self.responded_at = now
        if self.silence_penalties:
            self.silence_penalties = 0
            self.penalized_until = float("-inf")

    def penalize_silence(self, since: float, now: float) -> bool:
        """Penalize the endpoint if it has sent no HTTP response since the time `since`. Return True if it sent none."""
        if self.responded_at >= since:
            return False
        if self.penalized_until <= now:
            self.silence_penalties += 1
            self.penalized_until = now + SILENCE_BACKOFF.delay_s(self.silence_penalties)
        return True


class Balancer:
    """The load balancer for one route."""

    def __init__(self, rotation_offset: int = 0) -> None:
        """Create a balancer. `rotation_offset` differs per node, so that proxies start with different endpoints."""
        self._rotation_offset = rotation_offset
        self._loads: dict[EndpointKey, EndpointLoad] = {}
        self._selections = 0
        """A counter from which `EndpointLoad.last_selected` is taken."""
        self._connected_to_removed = 0
        """The total of successful connections to endpoints that have since been removed."""
        self._options = DEFAULT_BALANCING

    def __len__(self) -> int:
        return len(self._loads)

    def __contains__(self, load: EndpointLoad) -> bool:
        """Return whether the endpoint is still in the route."""
        return self._loads.get(load.key) is load

    @property
    def connected(self) -> int:
        """The total of established connections, including those to removed endpoints."""
        return self._connected_to_removed + sum(load.connected for load in self._loads.values())

    @property
    def has_ready_endpoint(self) -> bool:
        """True if a ready endpoint is on a node whose agent is reachable."""
        return any(not (load.endpoint.is_unconfirmed or load.endpoint.is_unready) for load in self._loads.values())

    def update(self, endpoints: Sequence[RoutedEndpoint], options: BalancingOptions = DEFAULT_BALANCING) -> None:
        """Replace the endpoints and balancing options, keeping the state of unchanged endpoints."""
        self._options = options
        loads = {load.key: load for load in map(EndpointLoad, endpoints)}
        for position, (key, load) in enumerate(loads.items()):
            existing = self._loads.get(key)
            # An endpoint keeps its state only while its address stays the same.
            if existing is not None and existing.endpoint.local_address == load.endpoint.local_address:
                if existing.endpoint.is_unready and not load.endpoint.is_unready:
                    # Failures from before it was ready are irrelevant.
                    existing.penalized_until = float("-inf")
                    existing.consecutive_failures = 0
                existing.endpoint = load.endpoint
                loads[key] = existing
            elif self._selections == 0:
                # Before the first selection, rotate the order so that each node starts at a different endpoint. The
                # numbers are negative, so they sort before those of all later selections.
                rotated_position = (position - self._rotation_offset) % len(loads)
                load.last_selected = rotated_position - len(loads)
            else:
                # A new endpoint goes last among equally loaded ones. It has no connections, so it still gets its share
                # immediately.
                load.last_selected = self._selections

        # `self.connected` still counts the old endpoints, so the difference belongs to the removed ones.
        self._connected_to_removed = self.connected - sum(load.connected for load in loads.values())
        self._loads = loads

    def endpoint_loads(self) -> Collection[EndpointLoad]:
        """Return the state of all endpoints."""
        return self._loads.values()

    def usable_endpoints(self, now: float) -> Iterator[EndpointLoad]:
        """Return the endpoints that are ready, have a reachable agent, and are not in backoff after a failure.

        Distant endpoints (`is_far`) are included, although `select_endpoint` prefers closer ones.
        """
        return (load for load in self._loads.values() if not _avoidance_reason(load, now))

    def select_endpoint(
        self, now: float, tried: Collection[EndpointLoad], client: str = "", *, has_waited: bool = True
    ) -> EndpointLoad | None:
        """Select an endpoint that is not in `tried`, or return None.

        The caller must increment `active` while it uses the endpoint. `client` is the client's address. `has_waited`
        means that the client has already waited for a ready endpoint, and gets an unready one if none is ready.
        """
        candidates = [load for load in self._loads.values() if load not in tried]
        if any(load.endpoint.is_unready for load in candidates):
            # Unready endpoints are a last resort: the client has waited, and the route still has no ready one.
            accepts_unready = has_waited and all(load.endpoint.is_unready for load in self._loads.values())
            if not accepts_unready:
                candidates = [load for load in candidates if not load.endpoint.is_unready]
        if not candidates:
            return None
        self._selections += 1
        if self._options.is_sticky and client:
            chosen = min(candidates, key=lambda load: (*_drawbacks(load, now), _rendezvous_score(client, load)))
        else:
            # Among the endpoints with the fewest drawbacks: least connections, then least recently selected.
            chosen = min(candidates, key=lambda load: (*_drawbacks(load, now), load.active, load.last_selected))
        chosen.last_selected = self._selections
        return chosen

    def is_port_closed(self, now: float, wall_time: float) -> bool:
        """Return whether all endpoints refuse the port and are expected to keep refusing it."""
        if not self._loads:
            return False
        for load in self._loads.values():
            has_refused_long_enough = load.refused_since + REFUSED_S <= now
            was_ever_open = load.connected > 0  # then the task does use the port, and may open it again
            if not has_refused_long_enough or was_ever_open or not has_finished_starting(load.endpoint, wall_time):
                return False
        return True

    def penalize(self, load: EndpointLoad, now: float, *, is_refused: bool = False) -> None:
        """Record a failed connection and avoid the endpoint for a backoff period."""
        if is_refused:
            load.refused_since = min(load.refused_since, now)  # keeps the time of the first refusal in a row
        else:
            load.refused_since = float("inf")  # another kind of failure ends the series of refusals
        load.failed += 1
        load.consecutive_failures += 1
        load.penalized_until = now + FAILURE_BACKOFF.delay_s(load.consecutive_failures)

    def record_success(self, load: EndpointLoad, took_s: float) -> None:
        """Record a successful connection and its connect time."""
        load.connected += 1
        load.consecutive_failures = 0
        sample_weight = EWMA_WEIGHT if load.connected > 1 else 1.0  # the first sample sets the average
        load.took_s += (took_s - load.took_s) * sample_weight

    def endpoint_stats(self, now: float) -> tuple[EndpointStats, ...]:
        """Return connection statistics for each endpoint."""
        return tuple(
            EndpointStats(
                load.endpoint.task,
                load.endpoint.node,
                load.endpoint.target_port,
                load.active,
                load.connected,
                load.failed,
                round(load.took_s * 1000, 2),
                _avoidance_reason(load, now),
            )
            for load in self._loads.values()
        )


def has_finished_starting(endpoint: RoutedEndpoint, wall_time: float) -> bool:
    """Return whether a task is known to have been ready for long enough to have opened its ports."""
    is_known_ready = not endpoint.is_unconfirmed and endpoint.ready_at > 0
    return is_known_ready and endpoint.ready_at <= wall_time - OPEN_AFTER_S


def _drawbacks(load: EndpointLoad, now: float) -> tuple[bool, bool, bool]:
    """Return a sort key that orders endpoints: no drawback, distant, agent unreachable, in backoff after a failure."""
    return load.penalized_until > now, load.endpoint.is_unconfirmed, load.endpoint.is_far


def _avoidance_reason(load: EndpointLoad, now: float) -> str:
    """Return why the load balancer avoids an endpoint, as shown to users, or "" if it does not."""
    if load.penalized_until > now:
        return "passed over"
    if load.endpoint.is_unconfirmed:
        return "silent"
    return "unready" if load.endpoint.is_unready else ""


def _rendezvous_score(client: str, load: EndpointLoad) -> bytes:
    """Hash a client and an endpoint to a score. The lowest score gets the client."""
    return blake2b(f"{client} {load.endpoint.task}".encode(), digest_size=8).digest()
