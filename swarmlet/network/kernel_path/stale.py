"""Which connections of the kernel path lead nowhere any more. Pure.

The kernel asks the rules about the first packet only, and sends all later ones the same way. So a UDP client that never
pauses would talk to a gone task for ever (kubernetes/kubernetes#139628), and a client that repeats its SYN would wait
for it. Once its entry is deleted, the next packet meets the rules again.

Rules:
- A UDP flow or an unanswered SYN is stale where its task has left the service, or its client may not call any more.
- An established TCP connection drains: its task ends it. It is stale only behind a link that has long been closed.
- The verdict follows from the routes, never from what the kernel's maps hold. So no restart ends a flow.
"""

from collections.abc import Mapping
from typing import NamedTuple

from swarmlet.network.host.conntrack import Tracked
from swarmlet.network.kernel_path.plan import subnet_of
from swarmlet.network.protocol.callers import may_call
from swarmlet.network.protocol.directory import Directory
from swarmlet.network.protocol.table import ANY_PORT, UDP, PublishedAddress, RoutesByPort, callers_at

DATAGRAMS_WAIT_S = 3.0
"""For a closed link to open again. It closes, and still carries packets, while a traffic process is restarted."""
STREAMS_WAIT_S = 15.0
"""As long as relays bear a silent host."""


class LinkHistory(NamedTuple):
    """Links are known by the subnets that they lead to."""

    began_at: float
    """Links that were never open count as closed since then."""
    open: frozenset[str] = frozenset()
    closed_at: Mapping[str, float] = {}

    def with_open(self, open_: frozenset[str], now: float) -> "LinkHistory":
        closed_at = {**self.closed_at, **dict.fromkeys(self.open, now)}
        return LinkHistory(self.began_at, open_, {each: at for each, at in closed_at.items() if each not in open_})

    def is_closed(self, subnet: str, for_s: float, now: float) -> bool:
        return subnet not in self.open and self.closed_at.get(subnet, self.began_at) + for_s <= now

    def has_wait_ended(self, wait_s: float, since: float, now: float) -> bool:
        """For any closed link, between the two moments."""
        return any(since < at + wait_s <= now for at in (self.began_at, *self.closed_at.values()))


class Ways(NamedTuple):
    """Where connections may lead at one moment."""

    routes: RoutesByPort
    owners: Mapping[str, PublishedAddress]
    """As in `ReceivedTable`."""
    directory: Directory
    subnet: str
    links: LinkHistory

    def is_stale(self, flow: Tracked, now: float) -> bool:
        client, there = self.directory.client(flow.client.host), subnet_of(flow.answerer.host)
        if subnet_of(flow.client.host) != self.subnet:
            return False  # its own node looks after it
        is_established = flow.protocol != UDP and flow.is_answered
        wait_s = DATAGRAMS_WAIT_S if flow.protocol == UDP else STREAMS_WAIT_S if is_established else 0.0
        if there != self.subnet and self.links.is_closed(there, wait_s, now):
            return True
        if is_established:
            return False
        published = self.owners.get(flow.asked.host) or PublishedAddress(flow.asked.host, ANY_PORT)
        route, service = self.routes.get(published), self.directory.at(published.host_address)
        if client is None or route is None or service is None or not Directory.may_reach(client, service):
            return True
        if not may_call(callers_at(route.callers, flow.asked.port), flow.client.host, client):
            return True
        return all(each.own_address != flow.answerer.host for each in route.endpoints)
