"""At which port of another node its tasks are asked for. Pure: time is handed in.

Its traffic process has a port of its own, which outlives its agent. Agents of the release before have none, and a
firewall may not know the new port yet: then the agent's port is tried, where relays are answered as well.

Only news changes the port: a failure of a relay that began after the last change, and after all that were answered.
Each change costs all kept connections, and a node that is merely busy would get new handshakes on top of its load.

The first detour is short: the proper port also fails while its host boots, and what goes by an agent ends with it.
"""

import math
from typing import NamedTuple

from swarmlet._util.backoff import Backoff
from swarmlet.model.ids import Address, NodeId

DETOUR = Backoff(first_s=1.0, longest_s=60.0)
"""After so long the proper port is tried again."""


class PeerPlace(NamedTuple):
    host: str
    relay_port: int
    """0: not known, or there is none."""
    agent_port: int


class _Detour(NamedTuple):
    failures: int
    """Of the proper port, in a row."""
    until: float


_NO_DETOUR = _Detour(0, -math.inf)


class RelayPorts:
    def __init__(self) -> None:
        self.places: dict[NodeId, PeerPlace] = {}
        """Nodes that left stay in it: some bytes each."""
        self._detours: dict[NodeId, _Detour] = {}
        self._known_at: dict[NodeId, float] = {}
        """When its port was changed, or the latest relay began that it has answered."""

    def learn(self, node: NodeId, place: PeerPlace) -> None:
        """A port that is not told (yet) stays as it was."""
        known = self.places.get(node)
        if known is not None and not place.relay_port:
            place = place._replace(relay_port=known.relay_port)
        if known != place:
            self._detours.pop(node, None)
        self.places[node] = place

    def address(self, node: NodeId, now: float) -> Address | None:
        place = self.places.get(node)
        if place is None:
            return None
        is_detour = not place.relay_port or self._goes_by_agent(node, now)
        return Address(place.host, place.agent_port if is_detour else place.relay_port)

    def answered(self, node: NodeId, began_at: float) -> None:
        self._known_at[node] = max(began_at, self._known_at.get(node, began_at))
        if not self._goes_by_agent(node, began_at):
            self._detours.pop(node, None)

    def failed(self, node: NodeId, began_at: float, now: float) -> None:
        """Nobody has answered a relay that began then: the other port is next, if that is news."""
        if began_at < self._known_at.get(node, began_at):
            return
        self._known_at[node] = now
        if self._goes_by_agent(node, began_at):
            del self._detours[node]
        else:
            failures = self._detours.get(node, _NO_DETOUR).failures + 1
            self._detours[node] = _Detour(failures, now + DETOUR.delay_s(failures))

    def _goes_by_agent(self, node: NodeId, began_at: float) -> bool:
        return began_at < self._detours.get(node, _NO_DETOUR).until
