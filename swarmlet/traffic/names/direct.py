"""Connections that the kernel takes straight to tasks, past this process. Pure.

Rules:
- It takes what a task of this node sends by TCP to a service all of whose tasks are on this node, too. All else arrives
  at this process as ever, and so does this where a rule is missing.
- The kernel counts no connections: it chooses among the tasks by chance. It asks none but the chosen one.
- One of the tasks itself takes the usual way: it might get to itself, whose answers would never pass the host.
- Client and task are on one bridge. The client's address is replaced by the node's, so that answers pass the host.
"""

from collections.abc import Container, Iterator
from typing import NamedTuple

from swarmlet.traffic.names.directory import Directory
from swarmlet.traffic.table import ANY_PORT, USUAL, PublishedAddress, Route, RoutesByPort

TASKS_MAX = 64
"""Of one service; each number of them has a chain, since a rule can't read from how many it is to choose."""


class Way(NamedTuple):
    service: str
    """Its virtual address."""
    tasks: tuple[str, ...]
    """Their addresses."""
    groups: tuple[int, ...]
    """Of clients that may take it."""

    def elements(self) -> Iterator[tuple[str, str]]:
        for group in self.groups:
            yield f"services{group}", f"{self.service} : goto among{len(self.tasks)}"
        for number, address in enumerate(self.tasks):
            yield "endpoints", f"{self.service} . {number} : {address}"
            yield "own", f"{address} . {self.service}"


class DirectClient(NamedTuple):
    address: str
    group: int

    def elements(self) -> Iterator[tuple[str, str]]:
        yield "clients", f"{self.address} : goto group{self.group}"


class Straight(NamedTuple):
    """What the kernel may do by itself."""

    groups: int = 0
    """Clients of one are in the same networks."""
    parts: frozenset[Way | DirectClient] = frozenset()
    """Of the sets that `rules` has."""


NOTHING = Straight()


def straight(routes: RoutesByPort, directory: Directory, subnet: str) -> Straight:
    """`subnet`: of this node's containers. Answers of those elsewhere may not pass the host."""
    own = subnet.removesuffix("0/24")
    clients = {address: service for address, service in directory.clients.items() if own and address.startswith(own)}
    networks = sorted({tuple(sorted(each.networks)) for each in clients.values()})
    group_of = {each: number for number, each in enumerate(networks)}
    parts: set[Way | DirectClient] = set()
    for service in {each.id: each for each in clients.values()}.values():
        route = routes.get(PublishedAddress(service.address, ANY_PORT))
        if route is not None and (tasks := _tasks(route, clients)):
            groups = (group for each, group in group_of.items() if not service.networks.keys().isdisjoint(each))
            parts.add(Way(service.address, tasks, tuple(groups)))
    if not parts:
        return NOTHING
    parts.update(DirectClient(address, group_of[tuple(sorted(each.networks))]) for address, each in clients.items())
    return Straight(len(networks), frozenset(parts))


def _tasks(route: Route, here: Container[str]) -> tuple[str, ...]:
    """None where it leads by this process: it knows whom a service lets in and which task is whose, tells tasks who
    calls, and wakes those that sleep."""
    if route.callers is not None or route.sleeps or route.choice != USUAL:
        return ()
    found = []
    for endpoint in route.endpoints:
        at = endpoint.local_address
        if endpoint.is_doubtful or endpoint.is_unready:
            continue
        if at is None or at.port != ANY_PORT or at.host not in here or endpoint.header_ports:
            return ()
        found.append(at.host)
    return tuple(found) if len(found) <= TASKS_MAX else ()


def rules(subnet: str, groups: int) -> str:
    """For a table of nftables. `subnet`: of this node's containers."""
    among = "\n".join(
        f"chain among{count} {{ dnat to ip daddr . numgen random mod {count} map @endpoints; }}"
        for count in range(1, TASKS_MAX + 1)
    )
    by_group = "\n".join(
        f"map services{group} {{ type ipv4_addr : verdict; }}\nchain group{group} {{ ip daddr vmap @services{group}; }}"
        for group in range(groups)
    )
    return f"""
  map endpoints {{ typeof ip daddr . numgen random mod 2 : ip daddr; }}
  {among}
  {by_group}
  map clients {{ type ipv4_addr : verdict; }}
  set own {{ type ipv4_addr . ipv4_addr; }}
  chain arriving {{
    type nat hook prerouting priority -111;
    meta l4proto tcp ip saddr . ip daddr != @own ip saddr vmap @clients
  }}
  chain leaving {{
    type nat hook postrouting priority 90;
    ct direction original ct status dnat ip saddr {subnet} ip daddr {subnet} masquerade
  }}
"""
