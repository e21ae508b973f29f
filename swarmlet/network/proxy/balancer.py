"""Which endpoint of a route gets the next connection.

Rules: the one with the fewest connections from this proxy; among equals they take turns. An endpoint that failed to
connect is passed over for a while (`PENALTY`), longer each time that it fails again, and one that nobody vouches for
always, unless nothing else is left to try. So are those that are farther than others.

A port that all of them refuse is nobody's, unless one has ever answered there or may still be starting.

Where a route says so, the client's address decides instead of the number of connections (weighted rendezvous hashing:
Schindelhauer and Schomaker 2005, section 3); and the share of one that has just come grows for a while (its weight).
With round robin they take turns whatever their connections; a lighter one skips turns (deficit round robin: Shreedhar
and Varghese 1995).
Pure: time is handed in.
"""

import math
from collections.abc import Collection, Iterator, Sequence
from hashlib import blake2b

from swarmlet._util.backoff import Backoff
from swarmlet.network.protocol.shown import ShownEndpoint
from swarmlet.network.protocol.table import USUAL, Choice, RoutedEndpoint

PENALTY = Backoff(first_s=1.0, longest_s=30.0)
"""Short at first: health is the business of the task's own node; this only spares connections the known-bad attempt."""

AVERAGED = 0.1
"""The weight of the latest connection."""

WEIGHT_MIN = 0.05

REFUSED_S = 1.0
"""So long all refuse a port before it is nobody's: of a task that has just ended, its node is about to say so."""
OPEN_AFTER_S = 30.0
"""Who has been ready for so long has opened its ports. Without a health check that is soon after its start."""

EndpointKey = tuple[str, str, int]


class EndpointLoad:
    """One endpoint as this proxy knows it. Outlives its place in the table while connections use it."""

    __slots__ = (
        "active",
        "came_at",
        "connected",
        "credit",
        "endpoint",
        "failed",
        "in_a_row",
        "key",
        "penalized_until",
        "refused_since",
        "took_s",
        "turn",
    )

    def __init__(self, endpoint: RoutedEndpoint) -> None:
        self.endpoint = endpoint
        self.key: EndpointKey = (endpoint.node, endpoint.task, endpoint.target_port)
        self.active = 0
        self.connected = self.failed = self.in_a_row = 0
        """How often it was, and how often it failed; how often since it last was."""
        self.took_s = 0.0
        """To connect, on a running average."""
        self.penalized_until = float("-inf")
        self.refused_since = float("inf")
        """Since when nobody has listened there, as far as it was tried."""
        self.came_at = float("-inf")
        """When it joined others."""
        self.credit = 0.0
        """Of weights, while it has no whole one: each time that its turn comes. One connection costs 1."""
        self.turn = 0
        """When it was last chosen, counted in choices."""


class Balancer:
    def __init__(self, first_turn: int = 0) -> None:
        """`first_turn` differs between nodes, so that all proxies don't begin with the same endpoint."""
        self._first_turn = first_turn
        self._loads: dict[EndpointKey, EndpointLoad] = {}
        self._turns = 0
        self._choice, self._is_known = USUAL, False
        """`_is_known`: who comes from now on is new."""

    def __len__(self) -> int:
        return len(self._loads)

    def __contains__(self, load: EndpointLoad) -> bool:
        """Whether it is (still) in the table."""
        return self._loads.get(load.key) is load

    @property
    def has_certain(self) -> bool:
        """Whether somebody vouches for one of them."""
        return any(not (load.endpoint.is_doubtful or load.endpoint.is_unready) for load in self._loads.values())

    def update(self, endpoints: Sequence[RoutedEndpoint], now: float = 0.0, choice: Choice = USUAL) -> None:
        self._choice = choice
        fresh = {load.key: load for load in map(EndpointLoad, endpoints)}
        for position, (key, load) in enumerate(fresh.items()):
            known = self._loads.get(key)
            if known is not None and known.endpoint.local_address == load.endpoint.local_address:
                if known.endpoint.is_unready and not load.endpoint.is_unready:
                    # What it did before says nothing of it.
                    known.penalized_until, known.in_a_row, known.came_at = float("-inf"), 0, now
                known.endpoint = load.endpoint
                fresh[key] = known
            elif not self._turns:
                load.turn = (position - self._first_turn) % len(fresh) - len(fresh)
            else:
                # It joins the end of the queue of equals: least connections bring it its share at once.
                load.turn = self._turns
            if known is None and self._is_known:
                load.came_at = now
        self._loads, self._is_known = fresh, True

    def loads(self) -> Collection[EndpointLoad]:
        return self._loads.values()

    def usable(self, now: float) -> Iterator[EndpointLoad]:
        """Those that nothing speaks against."""
        return (
            load for load in self._loads.values() if not load.endpoint.is_unready and not any(_drawbacks(load, now))
        )

    def choose(
        self, now: float, tried: Collection[EndpointLoad], client: str = "", *, has_waited: bool = True
    ) -> EndpointLoad | None:
        """The caller counts `active` up when it uses the endpoint, and down when that ends. `client`: its address.
        `has_waited`: it takes one that is not ready, where no other one is."""
        candidates = [load for load in self._loads.values() if load not in tried]
        if any(load.endpoint.is_unready for load in candidates):
            takes_all = has_waited and all(load.endpoint.is_unready for load in self._loads.values())
            candidates = [load for load in candidates if takes_all or not load.endpoint.is_unready]
        if not candidates:
            return None
        self._turns += 1
        if self._choice == USUAL:
            chosen = min(candidates, key=lambda load: (*_drawbacks(load, now), load.active, load.turn))
        else:
            chosen = self._chosen_otherwise(candidates, now, client if self._choice.is_sticky else "")
        chosen.turn = self._turns
        return chosen

    def _chosen_otherwise(self, candidates: Collection[EndpointLoad], now: float, client: str) -> EndpointLoad:
        """`client`: who always gets the same."""
        least = min(_drawbacks(load, now) for load in candidates)
        best = [load for load in candidates if _drawbacks(load, now) == least]
        if not client:
            return self._least_loaded(best, now)
        return min(best, key=lambda load: _draw(client, load) / self._weight(load, now))

    def _least_loaded(self, loads: Collection[EndpointLoad], now: float) -> EndpointLoad:
        """For their weights. Who has less than others gets so much of a connection each time that its turn comes."""
        weights = {load: self._weight(load, now) for load in loads}
        whole = max(weights.values())
        counts = not self._choice.is_round_robin
        for chosen in sorted(loads, key=lambda load: (load.active / weights[load] if counts else 0, load.turn)):
            chosen.credit += weights[chosen] / whole
            if chosen.credit >= 1:
                break
            chosen.turn = self._turns
            self._turns += 1
        chosen.credit -= 1
        return chosen

    def _weight(self, load: EndpointLoad, now: float) -> float:
        age_s, grows_s = now - load.came_at, self._choice.slow_start_s
        return load.endpoint.weight * (1.0 if age_s >= grows_s else max(age_s / grows_s, WEIGHT_MIN))

    def is_nobodys(self, now: float, wall_time: float) -> bool:
        """Whether all refuse the port and will go on to do so."""
        return self._loads != {} and all(
            load.refused_since + REFUSED_S <= now
            and not load.connected
            and not load.endpoint.is_doubtful
            and 0 < load.endpoint.ready_at <= wall_time - OPEN_AFTER_S
            for load in self._loads.values()
        )

    def penalize(self, load: EndpointLoad, now: float, *, is_refused: bool = False) -> None:
        load.refused_since = min(load.refused_since, now) if is_refused else float("inf")
        load.failed += 1
        load.in_a_row += 1
        load.penalized_until = now + PENALTY.delay_s(load.in_a_row)

    def succeeded(self, load: EndpointLoad, took_s: float) -> None:
        load.connected += 1
        load.in_a_row = 0
        load.took_s += (took_s - load.took_s) * (AVERAGED if load.connected > 1 else 1.0)

    def show(self, now: float) -> tuple[ShownEndpoint, ...]:
        return tuple(
            ShownEndpoint(
                load.endpoint.task,
                load.endpoint.node,
                load.endpoint.target_port,
                load.active,
                load.connected,
                load.failed,
                round(load.took_s * 1000, 2),
                _state(load, now),
            )
            for load in self._loads.values()
        )


def _drawbacks(load: EndpointLoad, now: float) -> tuple[bool, bool, bool]:
    return load.penalized_until > now, load.endpoint.is_doubtful, load.endpoint.is_far


def _state(load: EndpointLoad, now: float) -> str:
    if load.penalized_until > now:
        return "passed over"
    return "silent" if load.endpoint.is_doubtful else "unready" if load.endpoint.is_unready else ""


def _draw(client: str, load: EndpointLoad) -> float:
    """The least one gets the client: as if each waited for it, for an exponentially distributed time."""
    drawn = int.from_bytes(blake2b(f"{client} {load.endpoint.task}".encode(), digest_size=8).digest())
    return -math.log((drawn + 1) / (1 << 64))
