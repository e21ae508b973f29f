"""Where the plain processes of one node call which service, and by which names. Pure.

Rules:
- A service has an address if it declares ports (`ports`, `expose`) and somebody may want it: another service shares a
  network with it, or it says `expose`. A service on its node's own network has none, since it takes its ports itself.
- The address follows from the node's id and the service's, so agents on one machine have different ones. Where two
  services would have the same, the younger one takes the next.
- A port at which the node can't listen is `PORT_SHIFT` higher.
- A name means what it means to a container (`names.directory`). Callers whom `allow_from` leaves out don't get it.
"""

import hashlib
import re
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import NamedTuple

from swarmlet.model.ids import NodeId, ServiceId, service_id
from swarmlet.model.loopback import LOOPBACK_VIPS
from swarmlet.model.objects import Service
from swarmlet.model.service.container import NetworkMode
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.network.protocol.directory import DOMAIN, Directory, NamedService
from swarmlet.network.protocol.table import PublishedAddress

PORT_SHIFT = 20_000
"""Port 80 becomes 20080. The Fetch standard, and so Node.js, refuses 10080."""
PORTS_MAX = 1_024
"""Of all services together. Each takes a listener, and most of `proxy.LISTENERS_MAX` are left for published ports."""


class LoopbackVip(NamedTuple):
    address: str
    ports: Mapping[PublishedAddress, int]
    """Where the node listens, and to which target port that leads."""


class CallerNames(NamedTuple):
    services: frozenset[ServiceId]
    addresses: Mapping[str, str]
    """By names. A service's whole name comes before its others."""
    environment: Mapping[str, str]


NOBODY_TO_CALL = CallerNames(frozenset(), {}, {})


class LoopbackPlan:
    def __init__(self, state: ClusterState, node: NodeId, unavailable: Container[int] = ()) -> None:
        """`unavailable`: ports at which the node can't listen."""
        by_age = sorted(state.services.values(), key=lambda each: (each.created, each.value.id))
        self.services = {each.value.id: each.value for each in by_age}
        self.vips: dict[ServiceId, LoopbackVip] = {}
        self.over_limit: list[ServiceId] = []
        taken, left = set[str](), PORTS_MAX
        for service in _wanted(list(self.services.values())):
            declared = declared_ports(service.spec.template)
            if len(declared) > left:
                self.over_limit.append(service.id)
                continue
            address = _address(node, service.id, taken)
            self.vips[service.id] = LoopbackVip(address, _listeners(address, declared, unavailable))
            taken.add(address)
            left -= len(declared)
        self._directory: Directory | None = None
        self._restricted = [id_ for id_ in self.vips if self.services[id_].spec.allow_from is not None]
        self._names: dict[object, CallerNames] = {}

    def find(self, name: str, caller: ServiceId) -> ServiceId | None:
        """Whom a name means to the caller, whether that service has an address or not."""
        if self._directory is None:
            self._directory = Directory(map(_named, self.services.values()))
        found = self._directory.find(name, _named(self.services[caller]))
        return found.id if found else None

    def names_for(self, caller: ServiceId) -> CallerNames:
        """Most services of a stack know the same names, which are derived once for all of them."""
        service = self.services.get(caller)
        if service is None or not self.vips:
            return NOBODY_TO_CALL
        hidden = frozenset(id_ for id_ in self._restricted if not self.allows(id_, caller))
        key = service.stack, frozenset(service.networks), frozenset(service.spec.links.items()), hidden
        if key not in self._names:
            meant = ((name, self.find(name, caller)) for name in self._candidates(service))
            found = {name: id_ for name, id_ in meant if id_ is not None and id_ in self.vips and id_ not in hidden}
            vips = {name: self.vips[id_] for name, id_ in found.items()}
            addresses = {name: vip.address for name, vip in vips.items()}
            self._names[key] = CallerNames(frozenset(found.values()), addresses, _environment(vips))
        return self._names[key]

    def has_callees(self, caller: ServiceId) -> bool:
        """Whether it has a name for any service but itself."""
        return any(id_ != caller for id_ in self.names_for(caller).services)

    def allows(self, service: ServiceId, caller: ServiceId, port: int = 0) -> bool:
        """Whether `allow_from` names the caller for that target port; for any port, where it is 0."""
        allowed = self.services[service].spec.allow_from
        networks = self.services[caller].networks
        return allowed is None or any(
            (each.service == caller or each.network in networks) and (not port or not each.ports or port in each.ports)
            for each in allowed
        )

    def _candidates(self, caller: Service) -> Iterator[str]:
        own = caller.networks
        for id_ in self.vips:
            service = self.services[id_]
            if shared := [aliases for network, aliases in service.networks.items() if network in own]:
                whole = f"{service.spec.name}.{service.stack}"
                names = (f"{whole}.{DOMAIN}", whole, service.spec.name, *(each for some in shared for each in some))
                yield from map(str.lower, names)
        yield from map(str.lower, caller.spec.links)


def declared_ports(template: TaskTemplate) -> list[tuple[int, str]]:
    """Target ports with their protocols, each once."""
    found: list[tuple[int, str]] = [(each.target, each.protocol) for each in template.ports]
    found += [(each.target, each.protocol) for each in template.exposed_ports]
    return list(dict.fromkeys(found))


def variable_of(name: str) -> str:
    return re.sub(r"[^A-Z0-9]", "_", name.upper())


def shifted(port: int) -> int:
    return port + PORT_SHIFT if port + PORT_SHIFT < 1 << 16 else port - PORT_SHIFT


def _environment(vips: Mapping[str, LoopbackVip]) -> dict[str, str]:
    """In the form that Kubernetes has: `DB_SERVICE_HOST`, `DB_SERVICE_PORT`, and `DB_SERVICE_PORT_5432`."""
    found: dict[str, str] = {}
    for name, vip in vips.items():
        prefix = f"{variable_of(name)}_SERVICE"
        if name.endswith(DOMAIN) or f"{prefix}_HOST" in found:
            continue
        found[f"{prefix}_HOST"] = vip.address
        for listener, target in vip.ports.items():
            found.setdefault(f"{prefix}_PORT", str(listener.port))
            found[f"{prefix}_PORT_{target}"] = str(listener.port)
    return found


def _wanted(services: list[Service]) -> Iterator[Service]:
    members = Counter(network for each in services for network in each.networks)
    for each in services:
        template = each.spec.template
        if template.options.network is NetworkMode.BRIDGE and (
            template.exposed_ports or (template.ports and any(members[network] > 1 for network in each.networks))
        ):
            yield each


def _address(node: NodeId, service: ServiceId, taken: Container[str]) -> str:
    first = int.from_bytes(hashlib.sha256(f"{node}/{service}".encode()).digest()[:4])
    usable = LOOPBACK_VIPS.num_addresses - 1  # the last one is for broadcasts
    addresses = (str(LOOPBACK_VIPS[(first + further) % usable]) for further in range(usable))
    return next(each for each in addresses if each not in taken)


def _listeners(
    address: str, declared: Iterable[tuple[int, str]], unavailable: Container[int]
) -> dict[PublishedAddress, int]:
    found: dict[PublishedAddress, int] = {}
    for target, protocol in declared:
        if target in unavailable:
            found.setdefault(PublishedAddress(address, shifted(target), protocol), target)
        else:
            found[PublishedAddress(address, target, protocol)] = target
    return found


def _named(service: Service) -> NamedService:
    links = {alias: service_id(service.stack, name) for alias, name in service.spec.links.items()}
    return NamedService(service.id, "", service.networks, links)
