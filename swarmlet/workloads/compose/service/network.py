"""A service's network: its published ports, whose network it is, what a container is called there and calls others.

Ports are `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`, ranges, or the long form. Without PUBLISHED, or with a range of
them for one TARGET, the cluster picks a free port. On the node's own network nothing is published: the ports only say
which ones the program takes there.

Source: https://docs.docker.com/reference/compose-file/services/#ports; what it leaves open is as in Docker's reader
(`nat.ParsePortSpec`).
"""

import re
from collections.abc import Mapping as MappingOf
from difflib import get_close_matches
from functools import partial

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.errors import shown
from swarmlet.model.service.container import HOST_GATEWAY, NetworkMode
from swarmlet.model.spec import ExposedPort, PublishedPort
from swarmlet.workloads.compose.forms import as_list, as_mapping, name_of, null, text_of, value_at
from swarmlet.workloads.compose.ipam import fixed_address
from swarmlet.workloads.compose.keys import EMPTY, Fields, Section, each, items, key, needed, warned
from swarmlet.workloads.compose.marks import Mapping, Node, Scalar, Sequence, is_null
from swarmlet.workloads.compose.reading import StackReading, nearest, refused
from swarmlet.workloads.compose.scalars import (
    PORT_MAX,
    address,
    checked,
    matching,
    one_of,
    port_number,
    sequence,
    string,
    text,
)

_HOST_NAME = r"(?=.{1,253}$)(?!-)[A-Za-z0-9_-]{1,63}(?<!-)(\.(?!-)[A-Za-z0-9_-]{1,63}(?<!-))*\.?"
"""RFC 1123 and RFC 1035, with `_` allowed as engines do."""
_EXAMPLE = "10.0.0.53"
EXPOSED_MAX = 64
"""Ports of one service that are kept: a rootless container gets a port of its node for each."""
KERNEL_NAME_MAX = 64
"""What sethostname(2) and setdomainname(2) take."""
_RESOLVER_OPTION = matching(r"[a-z0-9-]+(:[0-9]+)?", "is no option of resolv.conf(5), write one like ndots:2")


class WrittenPorts(Struct, frozen=True):
    """One item of the list: a port, or a range of them."""

    targets: range
    published: range
    """Empty for any free ones."""
    host: str
    protocol: str
    node: Node
    name: str = ""


class WrittenPort(Struct, frozen=True):
    """A port with the node that declared it, for faults that only show beside other ports."""

    port: PublishedPort
    node: Node


def _short(node: Node) -> WrittenPorts:
    host, published, target, protocol = _parts(text(node))
    targets = _range(node, target)
    numbers = _range(node, published) if published else range(0)
    return WrittenPorts(targets, numbers, _address(node, host), _protocol(node, protocol), node)


def _parts(written: str) -> tuple[str, str, str, str]:
    """Address, published and target port, protocol."""
    body, slash, protocol = written.partition("/")
    rest, _, target = body.rpartition(":")
    host, _, published = rest.rpartition(":")
    return host, published, target, protocol if slash else "tcp"


def _range(node: Node, written: str) -> range:
    first_text, dash, last_text = written.partition("-")
    first = _number(node, first_text)
    last = _number(node, last_text) if dash else first
    if last < first:
        raise refused(node, f"the range {shown(written)} ends before it begins, write {last}-{first}")
    return range(first, last + 1)


def _number(node: Node, written: str) -> int:
    number = int(written) if written.isascii() and written.isdigit() and len(written) <= 5 else 0
    if not 1 <= number <= PORT_MAX:
        message = f'{shown(written)} is no port number, write 1 to {PORT_MAX}, like "80" or "8080:80"'
        raise refused(node, message)
    return number


def _address(node: Node, written: str) -> str:
    return address(node, written, "127.0.0.1 or [::1]") if written else ""


def _protocol(node: Node, written: str) -> str:
    return checked(node, written, "(?i)tcp|udp|sctp", "is no protocol, write tcp or udp").lower()


def _check_mode(node: Node, reading: StackReading) -> None:
    if one_of("ingress", "host")(node) == "host":
        reading.warn(node, "host has no effect, the port answers on every node and leads to all of the service's tasks")


class LongPort(Section[WrittenPorts]):
    target = needed(port_number, "80")
    published = key(text, "0")
    host_ip = key(lambda node: _address(node, text(node)), "")
    protocol = key(lambda node: _protocol(node, text(node)), "tcp")
    mode = key(_check_mode, None)
    name = key(text, "")
    app_protocol = warned("has no effect here, connections are passed on as they are")

    def meaning(self) -> WrittenPorts:
        published = range(0) if self.published == "0" else _range(self.node, self.published)
        targets = range(self.target, self.target + 1)
        return WrittenPorts(targets, published, self.host_ip, self.protocol, self.node, self.name)


def _told_apart(node: Node) -> str:
    """Address, published and target port and protocol, whichever form they are written in."""
    if isinstance(node, Scalar):
        return "\0".join(_parts(node.text))
    parts = [value_at(node, name) for name in ("host_ip", "published", "target", "protocol")]
    return "\0".join((*parts[:-1], parts[-1] or "tcp"))


def _published(written: WrittenPorts, reading: StackReading) -> list[PublishedPort]:
    if written.protocol == "sctp":
        reading.warn(written.node, "sctp is not carried by swarmlet's proxies (yet): this port is left out")
        return []
    targets = written.targets
    port = partial(PublishedPort, host_address=written.host, protocol=written.protocol)
    numbers = written.published or [None] * len(targets)
    if len(numbers) > 1 and len(targets) == 1:
        choice = (written.published[0], written.published[-1])
        return [port(target=targets[0], published=None, choice=choice)]
    if len(numbers) != len(targets):
        message = f"{len(numbers)} ports are published for {len(targets)}, write ranges of equal length"
        raise refused(written.node, message)
    pairs = zip(numbers, targets, strict=True)
    return [port(target=target, published=number) for number, target in pairs]


def refuse_clashes(services: MappingOf[str, tuple[WrittenPort, ...]], reading: StackReading) -> None:
    """Two services that would listen at the same place."""
    taken: dict[int | None, list[tuple[str, PublishedPort]]] = {}
    for service, ports in services.items():
        for written in ports:
            others = taken.setdefault(written.port.published, [])
            owner = next((owner for owner, port in others if written.port.clashes_with(port)), None)
            if owner is not None:
                number = written.port.published
                message = f"port {number} is already published by services.{owner}, write another number"
                reading.refuse(written.node, message)
                break
            others.append((service, written.port))


def _network_mode(node: Node, reading: StackReading) -> NetworkMode:
    """Who shares the network of another service is in a pod with it: see `pods`."""
    written = string(node)
    if written in list(NetworkMode):
        return NetworkMode(written)
    near = get_close_matches(written, NetworkMode, n=1)
    if near:
        raise refused(node, f"cannot be {shown(written)}, write {near[0]}")
    if not written.startswith(("service:", "container:")) and written != "default":
        reading.warn(node, "names a network that is not here, the service is in its node's own")
    return NetworkMode.BRIDGE


class JoinedNetwork(Fields):
    """What a service says of a network that it is in."""

    aliases = key(each(lambda item: _host_name(item, string(item))), ())
    ipv4_address = key(fixed_address, "")
    ipv6_address = warned("has no effect, others reach the service by its names", reader=string)
    link_local_ips = warned("have no effect, others reach the service by its names")
    interface_name = warned("has no effect, a container has one interface for all of its networks")
    mac_address = warned("has no effect, the engine gives each container its own")
    driver_opts = warned("have no effect, networks reach over all nodes")
    priority = warned("has no effect, a container has one interface for all of its networks")
    gw_priority = warned("has no effect, a container has one interface for all of its networks")


def _networks(node: Node, reading: StackReading) -> dict[str, JoinedNetwork | None]:
    """By their full names, and what the service says of each."""
    if isinstance(node, Mapping):
        named = [(entry.key, entry.value) for entry in node.entries]
    else:
        named = [(string(item), null(item)) for item in sequence(node).items]
    found: dict[str, JoinedNetwork | None] = {}
    for name, said in named:
        with reading.collecting():
            full_name = full_network_name(said, name, reading)
            found[full_name] = None if is_null(said) else JoinedNetwork(said, reading)
    return found


def full_network_name(node: Node, name: str, reading: StackReading) -> str:
    """`name`: as the file has it."""
    declared = reading.networks
    if declared is not None and name not in declared:
        remedy = nearest(name, declared, f"'{name}:' below 'networks:' at the top level")
        raise refused(node, f"the network {shown(name)} is not declared, {remedy}")
    return name if declared is None else declared[name]


def _links(node: Node) -> dict[str, str]:
    """`SERVICE[:ALIAS]`: by the alias. Without one it says nothing new, since every service has its name."""
    found: dict[str, str] = {}
    for item in sequence(node).items:
        service, _, alias = string(item).partition(":")
        if alias:
            found[_host_name(item, alias)] = service
    return found


def _host_name(node: Node, name: str) -> str:
    return checked(node, name, _HOST_NAME, "is no host name, write letters, digits, - and dots, like db.example.org")


def _kernel_name(node: Node) -> str:
    name = _host_name(node, string(node))
    if len(name) > KERNEL_NAME_MAX:
        raise refused(node, f"{shown(name)} has more than {KERNEL_NAME_MAX} characters, write a shorter name")
    return name


def _items(node: Node) -> tuple[Node, ...]:
    return node.items if isinstance(node, Sequence) else (node,)


def _name_servers(node: Node) -> tuple[str, ...]:
    return tuple(address(item, written, _EXAMPLE) for item in _items(node) if (written := text(item)))


def _search_domains(node: Node) -> tuple[str, ...]:
    # A single dot means 'none at all' to resolvers.
    return tuple(name if (name := string(item)) == "." else _host_name(item, name) for item in _items(node))


def _extra_hosts(node: Node) -> tuple[str, ...]:
    """`NAME:ADDRESS` for each, in order."""
    found: dict[str, None] = {}
    for item in sequence(_as_hosts(node)).items:
        written = string(item)
        name, mark, rest = written.partition("=") if "=" in written else written.partition(":")
        if not mark:
            raise refused(item, f"{shown(written)} has no address, write NAME=ADDRESS")
        host, rest = _host_name(item, name.strip()), rest.strip()
        found[f"{host}:{rest if rest == HOST_GATEWAY else address(item, rest, _EXAMPLE)}"] = None
    return tuple(found)


def _as_hosts(node: Node) -> Node:
    """A list of NAME=ADDRESS, whichever form it is written in."""
    if not isinstance(node, Mapping):
        return node
    hosts = (
        replace(item, text=f"{entry.key}={item.text}", plain=False)
        if isinstance(item, Scalar) and not is_null(item)
        else item
        for entry in node.entries
        for item in _items(entry.value)
    )
    return Sequence(node.place, node.path, tuple(hosts))


class Networking(Fields):
    ports = items(LongPort.read, short=_short, unique=_told_apart)
    expose = key(each(text), ())
    network = key(_network_mode, NetworkMode.BRIDGE, name="network_mode")
    networks = key(_networks, EMPTY, form=as_mapping(null), below=JoinedNetwork, suffix=".*")
    links = key(_links, EMPTY)
    external_links = warned("have no effect, share an external network with the other stack")
    mac_address = warned("has no effect, the engine gives each container its own")
    hostname = key(_kernel_name, "")
    domainname = key(_kernel_name, "")
    extra_hosts = key(_extra_hosts, (), form=_as_hosts, unique=text_of)
    dns = key(_name_servers, (), form=as_list, unique=name_of)
    dns_search = key(_search_domains, (), form=as_list, unique=name_of)
    dns_options = key(each(_RESOLVER_OPTION), (), name="dns_opt", form=as_list, unique=name_of)

    @property
    def aliases(self) -> dict[str, tuple[str, ...]]:
        """By network: what the service is called there beside its own name."""
        return {name: said.aliases if said else () for name, said in self.networks.items()}

    @property
    def fixed_addresses(self) -> dict[str, str]:
        return {name: said.ipv4_address for name, said in self.networks.items() if said and said.ipv4_address}

    @property
    def network_owner(self) -> tuple[str, str]:
        """Whose network it shares: a `service` or `container`, and its name; that is empty where it shares none."""
        kind, _, name = text_of(self.node_of("network_mode")).partition(":")
        return kind, name

    def exposed(self) -> tuple[ExposedPort, ...]:
        """Containers do without `expose`, so an item that names no TCP or UDP port is no fault."""
        found: dict[ExposedPort, None] = {}
        for written in self.expose[:EXPOSED_MAX]:
            if parts := re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/(tcp|udp))?", written.lower()):
                targets = range(max(int(parts[1]), 1), min(int(parts[2] or parts[1]), PORT_MAX) + 1)
                for target in targets[: EXPOSED_MAX - len(found)]:
                    found[ExposedPort(target=target, protocol="udp" if parts[3] == "udp" else "tcp")] = None
        return tuple(found)

    def port_names(self) -> dict[str, int]:
        """By the labels of their SRV records. Compose takes any words for a name; only a DNS label gets records."""
        named = (each for each in self.ports if re.fullmatch(r"[A-Za-z0-9_-]{1,62}", each.name))
        return {f"_{each.name.lower()}._{each.protocol}": each.targets[0] for each in named}

    def published(self, on_host: bool) -> tuple[WrittenPort, ...]:
        """`on_host`: the service's tasks are on their node's own network."""
        node = self.node_of("ports")
        if on_host and node is not None and self.ports:
            message = "nothing is published with 'network_mode: host': the program takes its ports of its node itself"
            self.reading.warn(node, message)
        found: list[WrittenPort] = []
        for written in self.ports:
            with self.reading.collecting():
                # Before ports are made of it: a range may have all there are.
                self.reading.ports.pay(len(written.targets), written.node.place, written.node.path)
                if not on_host:
                    ports = _published(written, self.reading)
                else:
                    targets = written.targets if written.protocol == "tcp" else ()
                    ports = [PublishedPort(target=target, published=target) for target in targets]
                found.extend(WrittenPort(port, written.node) for port in ports)
        # As in Compose, the very same port is one, however often it is written.
        return tuple({written.port: written for written in reversed(found)}.values())[::-1]
