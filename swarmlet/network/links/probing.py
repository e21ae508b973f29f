"""Whether the link to one peer is open, of which kind it is, and how large its packets may be. Pure.

Time is counted in rounds, so a process that stood still blames no peer for it.

Rules:
- Each round a heartbeat of the link's full MTU takes the tasks' own route. `OPENS_AFTER` answers in a row open the
  link; `CLOSES_AFTER` rounds without one close it.
- Now and then a search tries every kind at every usual size (RFC 8899, section 5.3), each kind by a route of its own.
- An open link only changes for the better: a lost probe proves nothing. A closed one takes the best that was found.
- Silence changes neither kind nor MTU. The peer's process may be restarting, while its kernel carries connections.

Decision record 0158.
"""

from typing import NamedTuple

from swarmlet.network.links.choice import LinkKind

ROUND_S = 0.4
OPENS_AFTER, CLOSES_AFTER = 2, 3
SEARCH_ROUNDS = 2
"""So long a search waits for its answers."""
OPEN_PAUSE_ROUNDS_MAX, CLOSED_PAUSE_ROUNDS_MAX = 75, 16
"""Between searches. The pause doubles up to these while nothing changes."""
BASE_MTU = 1200
"""RFC 8899, section 5.1.2. A path that carries less gets no link."""
PATH_MTUS = (1500, 1492, 1460, 1450, 1420, 1400, 1360, 1280)
"""Of Ethernet, PPPoE, clouds and VPNs. Containers send no more than the first."""
OVERHEAD_BYTES = {LinkKind.ROUTE: 0, LinkKind.VXLAN: 50, LinkKind.WIREGUARD: 80}


class LinkPath(NamedTuple):
    kind: LinkKind
    mtu: int


class LinkProbe(NamedTuple):
    round: int
    size_bytes: int
    kind: LinkKind | None = None
    """None for a heartbeat."""


class LinkProber:
    def __init__(self, kinds: tuple[LinkKind, ...], first_round: int, known: LinkPath | None = None) -> None:
        """`kinds`: the best one first. `first_round`: by chance, so that no old answer fits. `known`: from before."""
        self.kinds = kinds
        self.path = known if known and known.kind in kinds else LinkPath(kinds[0], BASE_MTU)
        self.is_open = False
        self._round = self._answered = first_round
        self._in_a_row = 0
        self._search_at, self._pause = first_round + 1, 1
        self._found: set[LinkPath] = set()

    def next_round(self, route_mtu: int = PATH_MTUS[0]) -> list[LinkProbe]:
        """`route_mtu`: as the kernel has it, which follows `path` a moment later."""
        if self.is_open and self._round - self._answered >= CLOSES_AFTER:
            self.is_open = False
            self._search_soon()
        self._round += 1
        if self._round == self._search_at + SEARCH_ROUNDS:
            self._finish_search()
        probes = [LinkProbe(self._round, min(self.path.mtu, route_mtu))]
        if self._round == self._search_at:
            self._found.clear()
            probes += [
                LinkProbe(self._round, size - OVERHEAD_BYTES[kind], kind) for kind in self.kinds for size in PATH_MTUS
            ]
        return probes

    def answered(self, probe: LinkProbe) -> None:
        if probe.kind is not None:
            if probe.round == self._search_at and probe.kind in self.kinds:
                self._found.add(LinkPath(probe.kind, probe.size_bytes))
        elif max(self._answered, self._round - CLOSES_AFTER) < probe.round <= self._round:
            self._in_a_row = self._in_a_row + 1 if probe.round == self._answered + 1 else 1
            self._answered = probe.round
            if not self.is_open and self._in_a_row >= OPENS_AFTER:
                self.is_open = True
                self._search_soon()

    def _search_soon(self) -> None:
        self._search_at, self._pause = min(self._search_at, self._round + 1), 1

    def _finish_search(self) -> None:
        passing = self._found | ({self.path} if self.is_open else set())
        self.path = min(passing, key=lambda each: (self.kinds.index(each.kind), -each.mtu), default=self.path)
        self._search_at = self._round + self._pause
        self._pause = min(self._pause * 2, OPEN_PAUSE_ROUNDS_MAX if self.is_open else CLOSED_PAUSE_ROUNDS_MAX)
