"""Which services there are, what each is called by whom, and who may reach them. Pure.

Rules:
- Two tasks meet in a network that both are in. Every service is in its stack's own one unless its file says otherwise.
- A name means, in this order: what the asking service calls somebody itself (`links`); a service of its own stack;
  `SERVICE.STACK`; another service of one of its networks, by its name or an alias. So no neighbour can pass for a
  service of a third stack. All of them also with `DOMAIN` after them. Case does not matter.
- `NODE.node` is a node, for everybody, unless a stack called `node` has such a service.
- The node itself, and what runs on its network, is in none: it knows whole names alone, and reaches everybody.
"""

from collections.abc import Iterable, Iterator, Mapping
from ipaddress import AddressValueError, IPv4Address, IPv4Network
from typing import NamedTuple

from swarmlet.model.ids import ServiceId

DOMAIN = "swarmlet.internal"
"""RFC 9476 and ICANN keep `.internal` for private use."""

NODES, ALL_TASKS = "node", "tasks"


class NamedService(NamedTuple):
    id: ServiceId
    address: str
    """Its virtual one."""
    networks: Mapping[str, tuple[str, ...]]
    """And what else it is called there."""
    links: Mapping[str, ServiceId] = {}
    """What its own tasks call others."""
    ports: tuple[int, ...] = ()
    """Those that its tasks are known to answer at."""
    isolated: bool = False
    """Its tasks can't connect to the outside."""
    has_dns_round_robin: bool = False
    """Its name stands for its tasks' own addresses."""
    is_single: bool = False
    """It has one task, but for a moment of a rollout."""
    port_names: Mapping[str, int] = {}
    """Ports of its tasks by the labels of their SRV records, like `_http._tcp`."""

    @property
    def names(self) -> tuple[str, str]:
        """Its stack's and its own."""
        stack, _, name = self.id.partition(".")
        return stack.lower(), name.lower()


NOBODY = NamedService(ServiceId(""), "", {})
"""Knows nobody by name, and is known by none."""


class Directory:
    def __init__(
        self,
        services: Iterable[NamedService] | None = None,
        clients: Mapping[str, ServiceId] | None = None,
        nodes: Mapping[str, str] | None = None,
        ranges: Iterable[IPv4Network] = (),
    ) -> None:
        """`services`: None while nobody has told of them. `clients`: whose tasks on this node have which addresses.
        `nodes`: their addresses, by their names. `ranges`: of all addresses that the cluster gives."""
        self._nodes = {f"{name.lower()}.{NODES}": address for name, address in (nodes or {}).items()}
        self._services = {each.id: each for each in services or ()}
        self._has_names = services is None or bool(self._services)
        self._by_address = {each.address: each for each in self._services.values()}
        self._by_name = {each.names: each for each in self._services.values()}
        self._clients = clients or {}
        self._ranges = tuple(ranges)
        self._called: dict[tuple[str, str], list[NamedService]] = {}
        """By network and name; the oldest stack of the alphabet first, so that all nodes say the same."""
        for _, each in sorted(self._services.items()):
            for network, aliases in each.networks.items():
                for name in dict.fromkeys((each.names[1], *map(str.lower, aliases))):
                    self._called.setdefault((network, name), []).append(each)

    def client(self, address: str) -> NamedService | None:
        """Whose task asks; None where that is not known, or not a task.

        Where no service has a name (not all nodes know of names yet), nobody can be known.
        """
        if not self._has_names:
            return NOBODY
        return self._services.get(self._clients.get(address, ServiceId("")))

    @property
    def clients(self) -> dict[str, NamedService]:
        """All that are known, by their addresses."""
        return {address: self._services[id_] for address, id_ in self._clients.items() if id_ in self._services}

    def at(self, address: str) -> NamedService | None:
        return self._by_address.get(address)

    def has(self, address: str) -> bool:
        """Whether it is one of the cluster's, whoever may have it."""
        try:
            return any(IPv4Address(address) in each for each in self._ranges)
        except AddressValueError:
            return False

    def find(self, asked: str, client: NamedService | None) -> NamedService | None:
        """Whom a name means to this client, among those that it may reach."""
        return next((each for each in self._meant(_short(asked), client) if self.may_reach(client, each)), None)

    def node(self, asked: str) -> str:
        """The address of one that is called so; empty where none is."""
        return self._nodes.get(_short(asked), "")

    @staticmethod
    def may_reach(client: NamedService | None, service: NamedService) -> bool:
        return client is None or not client.networks.keys().isdisjoint(service.networks)

    def _meant(self, name: str, client: NamedService | None) -> Iterator[NamedService]:
        others: list[NamedService] = []
        if client is not None:
            linked = {alias.lower(): id_ for alias, id_ in client.links.items()}.get(name)
            if linked in self._services:
                yield self._services[linked]
            if (own := self._by_name.get((client.names[0], name))) is not None:
                yield own
            others = [each for network in sorted(client.networks) for each in self._called.get((network, name), ())]
            yield from (each for each in others if each.names[0] == client.names[0])
        service, _, stack = name.rpartition(".")
        if (whole := self._by_name.get((stack, service))) is not None:
            yield whole
        yield from others


def _short(asked: str) -> str:
    return asked.rstrip(".").lower().removesuffix(f".{DOMAIN}")
