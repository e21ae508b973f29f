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
"""This makes 170 handshakes a second at any distance. More would saturate a core, and they would all time out."""
TURNOVER_S = 0.5
"""How long after a relay frees a connection another is expected to do so."""

IDLE_PER_PEER_MAX = 256
IDLE_S = 30.0
# Connections to a nearby peer beyond the reserve idle only briefly. Closing them at once would make each burst pay for
# handshakes, fall behind and so cause the next burst.
RESERVE_PER_PEER = 16
SURPLUS_IDLE_S = 3.0

# The connections that are dialled in advance. They are few, because each sends a keepalive probe every second.
WARM_PER_PEER = 4
WARM_PEERS_MAX = 16
WARM_IDLE_S = 300.0

OFFERS_PER_PROCESS = 8
"""The unused connections that a node which accepts none keeps open to each process of a peer's data plane."""


def compute_dial_limit(round_trip_s: float, since_freed_s: float) -> int:
    """Return how many dials to a peer may run at once. `since_freed_s` is the time since a relay to it has ended."""
    if round_trip_s < NEAR_S and since_freed_s < TURNOVER_S:
        return 1  # short relays keep freeing connections, and more handshakes would only slow them down
    return min(max(int(round_trip_s / ROUND_TRIP_PER_DIAL_S), DIALS_PER_PEER_MIN), DIALS_PER_PEER_MAX)


def compute_idle_limit_s(idle_count: int, round_trip_s: float, *, is_warm: bool) -> float:
    """Return how long the oldest of a peer's idle connections may stay idle."""
    if is_warm and idle_count <= WARM_PER_PEER:
        return WARM_IDLE_S
    return SURPLUS_IDLE_S if round_trip_s < NEAR_S and idle_count > RESERVE_PER_PEER else IDLE_S
