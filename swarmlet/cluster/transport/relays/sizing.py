"""How many connections the relay pool dials and keeps for a peer. Pure.

A handshake with a nearby peer costs CPU, so few run at once. With a distant peer it costs two round trips, so many run
at once, and connections are kept longer and dialled before they are needed.
"""

NEAR_S = 0.002
"""Round-trip time below which a handshake is CPU-bound."""
# Bounds of the limit on concurrent dials. A handshake costs as much as ten short relays; 32 saturate a near peer.
DIALS_PER_PEER_MIN = 8
DIALS_PER_PEER_MAX = 64

ROUND_TRIP_PER_DIAL_S = 0.003
"""One concurrent dial is allowed per this much round-trip time.

That yields about 170 handshakes per second at any distance. More would saturate a core, and all would time out.
"""
TURNOVER_S = 0.5
"""If a relay has freed a connection this recently, other relays are expected to free more soon."""

IDLE_PER_PEER_MAX = 256
IDLE_S = 30.0
# Beyond the first `RESERVE_PER_PEER`, idle connections to a nearby peer are kept only for `SURPLUS_IDLE_S`. If they
# were closed at once, each burst of requests would need new handshakes, fall behind, and so cause the next burst.
RESERVE_PER_PEER = 16
SURPLUS_IDLE_S = 3.0

# Warm connections are dialled before they are needed. There are few, as each sends a keepalive probe every second.
WARM_PER_PEER = 4
WARM_PEERS_MAX = 16
WARM_IDLE_S = 300.0

OFFERS_PER_PROCESS = 8
"""How many unused connections a node that can't be dialled keeps open to each data plane process of a peer."""


def compute_dial_limit(round_trip_s: float, since_freed_s: float) -> int:
    """Return how many dials to a peer may run at once. `since_freed_s` is the time since a relay to it has ended."""
    if round_trip_s < NEAR_S and since_freed_s < TURNOVER_S:
        return 1  # short relays keep freeing connections, and more handshakes would only slow them down
    dials = int(round_trip_s / ROUND_TRIP_PER_DIAL_S)
    return min(max(dials, DIALS_PER_PEER_MIN), DIALS_PER_PEER_MAX)


def compute_idle_limit_s(idle_count: int, round_trip_s: float, *, is_warm: bool) -> float:
    """Return how long the oldest of a peer's idle connections may stay idle."""
    if is_warm and idle_count <= WARM_PER_PEER:
        return WARM_IDLE_S
    return SURPLUS_IDLE_S if round_trip_s < NEAR_S and idle_count > RESERVE_PER_PEER else IDLE_S
