"""Parse a service's networking keys: ports, networks, network mode, host names and DNS.

Ports are `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`, ranges, or the long syntax. Without PUBLISHED, or with a PUBLISHED
range for one TARGET, the cluster picks a free port. With host networking nothing is published, and `ports` only
declares which ports the program binds.

Source: https://docs.docker.com/reference/compose-file/services/#ports. Unspecified cases follow Docker's parser
(`nat.ParsePortSpec`).
"""

import re
from collections.abc import Mapping as MappingOf
from difflib import get_close_matches
from functools import partial
from ipaddress import IPv4Address

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.compose.empty_values import EmptyRule
from swarmlet.compose.ipam import read_static_address
from swarmlet.compose.keys import (
    EMPTY,
    ComposeMapping,
    ConvertibleMapping,
    ignored_key,
    key,
    list_key,
    list_reader,
    required_key,
)
from swarmlet.compose.normalization import (
    assignment_name,
    names_to_mapping,
    null_node_at,
    scalar_text,
    scalar_text_at_key,
    wrap_in_list,
)
from swarmlet.compose.parse_context import ParseContext, compose_error_at, suggest_closest
from swarmlet.compose.scalars import (
    PORT_DIGITS_MAX,
    PORT_MAX,
    check_pattern,
    expect_sequence,
    one_of,
    parse_ip_address,
    pattern_reader,
    port_number,
    scalar_as_text,
    string,
)
from swarmlet.compose.yaml_nodes import Mapping, Node, Scalar, Sequence, is_null
from swarmlet.errors import quote_for_message
from swarmlet.model.placeholders import VARIABLES, expand_placeholders
from swarmlet.model.service.container import HOST_GATEWAY, NetworkMode
from swarmlet.model.spec import WILDCARD_ADDRESSES, ExposedPort, PublishedPort
from swarmlet.model.warnings import WarningKind

_HOST_NAME = r"(?=.{1,253}$)(?!-)[A-Za-z0-9_-]{1,63}(?<!-)(\.(?!-)[A-Za-z0-9_-]{1,63}(?<!-))*\.?"
"""Host names per RFC 1123 and RFC 1035, plus `_`, which container engines allow."""
_EXAMPLE = "10.0.0.53"
"""The IP address that error messages give as an example."""
_ANY_ADDRESS = str(IPv4Address(0))
EXPOSED_MAX = 64
"""Maximum number of `expose` ports kept per service. A rootless container needs a host port for each."""
KERNEL_NAME_MAX = 64
"""Maximum name length for sethostname(2) and setdomainname(2)."""
_read_resolver_option = pattern_reader(
    r"[a-z0-9-]+(:[0-9]+)?", "is not a valid resolv.conf(5) option, write one like ndots:2"
)


class ParsedPortRange(Struct, frozen=True):
    """One item of `ports`, which is a single port or a range."""

    targets: range
    published: range
    """The published ports, or an empty range to let the cluster pick free ones."""
    host: str
    protocol: str
    node: Node
    name: str = ""
    is_host_mode: bool = False


class ParsedPort(Struct, frozen=True):
    """A published port and the YAML node that declares it, for reporting conflicts with other ports."""

    port: PublishedPort
    node: Node
    is_host_mode: bool = False


def _read_short_port(node: Node) -> ParsedPortRange:
    host, published, target, protocol = _split_port_spec(scalar_as_text(node))
    targets = _parse_port_range(node, target)
    numbers = _parse_port_range(node, published) if published else range(0)  # empty: the cluster picks a port
    return ParsedPortRange(targets, numbers, _parse_host_address(node, host), _parse_protocol(node, protocol), node)


def _split_port_spec(spec: str) -> tuple[str, str, str, str]:
    """Split the short syntax into (address, published port, target port, protocol)."""
    body, slash, protocol = spec.partition("/")
    rest, _, target = body.rpartition(":")
    host, _, published = rest.rpartition(":")
    return host, published, target, protocol if slash else "tcp"


def _parse_port_range(node: Node, spec: str) -> range:
    first_text, dash, last_text = spec.partition("-")
    first = _parse_port_number(node, first_text)
    last = _parse_port_number(node, last_text) if dash else first
    if last < first:
        raise compose_error_at(node, f"the range {quote_for_message(spec)} ends before it begins, write {last}-{first}")
    return range(first, last + 1)


def _parse_port_number(node: Node, digits: str) -> int:
    number = int(digits) if digits.isascii() and digits.isdigit() and len(digits) <= PORT_DIGITS_MAX else 0
    if not 1 <= number <= PORT_MAX:
        message = (
            f'{quote_for_message(digits)} is not a valid port number, write 1 to {PORT_MAX}, like "80" or "8080:80"'
        )
        raise compose_error_at(node, message)
    return number


def _parse_host_address(node: Node, value: str) -> str:
    return parse_ip_address(node, value, "127.0.0.1 or [::1]") if value else ""


def _parse_protocol(node: Node, value: str) -> str:
    return check_pattern(node, value, "(?i)tcp|udp|sctp", "is not a valid protocol, write tcp or udp").lower()


class LongPortFields(ConvertibleMapping[ParsedPortRange]):
    """The long syntax of an item in a service's `ports`."""

    target = required_key(port_number, "80")
    """The container port. Required."""
    published = key(scalar_as_text, "0", empty=EmptyRule.OPTIONAL)
    """The port on every node, or a range to pick from. Default: any free port."""
    host_ip = key(lambda node: _parse_host_address(node, scalar_as_text(node)), "")
    """The local address to listen on. Default: the node's proxy address."""
    protocol = key(lambda node: _parse_protocol(node, scalar_as_text(node)), "tcp", empty=EmptyRule.OPTIONAL)
    """`tcp` or `udp`. An `sctp` port is skipped, with a warning."""
    mode = key(one_of("ingress", "host"), "ingress", empty=EmptyRule.OPTIONAL)
    """`ingress` (the default) listens on every node, and `host` only on nodes that run one of the service's tasks."""
    name = key(scalar_as_text, "", empty=EmptyRule.ABSENT)
    """A name such as `http` gives the port SRV records: `_http._tcp.SERVICE`."""
    app_protocol = ignored_key("has no effect here, connections are forwarded unchanged")

    def to_value(self) -> ParsedPortRange:
        """Build the port mapping. A published port of 0 means any free port."""
        any_free_port = range(0)  # an empty range
        published = any_free_port if self.published == "0" else _parse_port_range(self.node, self.published)
        targets = range(self.target, self.target + 1)
        is_host_mode = self.mode == "host"
        return ParsedPortRange(targets, published, self.host_ip, self.protocol, self.node, self.name, is_host_mode)


def _port_identity(node: Node) -> str:
    """Return a port's identity for merging (address, published, target, protocol) in either syntax."""
    if isinstance(node, Scalar):
        return "\0".join(_split_port_spec(node.text))
    address = scalar_text_at_key(node, "host_ip")
    published = scalar_text_at_key(node, "published")
    target = scalar_text_at_key(node, "target")
    protocol = scalar_text_at_key(node, "protocol") or "tcp"
    return "\0".join((address, published, target, protocol))


def _expand_port_range(port_range: ParsedPortRange, context: ParseContext) -> list[PublishedPort]:
    """Convert one item of `ports` to a published port for each container port."""
    if port_range.protocol == "sctp":
        context.warn(
            WarningKind.SCTP_PORT,
            port_range.node,
            "sctp is not supported by swarmlet's proxies (yet): this port is ignored",
        )
        return []
    targets = port_range.targets
    build_port = partial(
        PublishedPort, host_address=port_range.host, protocol="udp" if port_range.protocol == "udp" else "tcp"
    )
    # None lets the cluster pick any free port. A range for a single container port lets it pick from that range.
    published_numbers = port_range.published or [None] * len(targets)
    if len(published_numbers) > 1 and len(targets) == 1:
        choice = (port_range.published[0], port_range.published[-1])
        return [build_port(target=targets[0], published=None, choice=choice)]
    if len(published_numbers) != len(targets):
        message = f"{len(published_numbers)} ports are published for {len(targets)}, write ranges of equal length"
        raise compose_error_at(port_range.node, message)
    pairs = zip(published_numbers, targets, strict=True)
    return [build_port(target=target, published=number) for number, target in pairs]


def check_port_conflicts(services: MappingOf[str, tuple[ParsedPort, ...]], context: ParseContext) -> None:
    """Record an error for each published port that conflicts with an earlier one in the stack."""
    claims_by_number: dict[int | None, list[tuple[str, PublishedPort]]] = {}
    for service, ports in services.items():
        for parsed in ports:
            earlier_claims = claims_by_number.setdefault(parsed.port.published, [])
            owner = next((owner for owner, port in earlier_claims if parsed.port.clashes_with(port)), None)
            if owner is not None:
                number = parsed.port.published
                message = f"port {number} is already published by services.{owner}, write another number"
                context.report_error(parsed.node, message)
                break
            earlier_claims.append((service, parsed.port))


def _read_network_mode(node: Node) -> NetworkMode:
    """Parse `network_mode`. Sharing another service's network is resolved later, into a pod."""
    mode = string(node)
    if mode in list(NetworkMode):
        return NetworkMode(mode)
    close_matches = get_close_matches(mode, NetworkMode, n=1)
    if close_matches:
        raise compose_error_at(node, f"cannot be {quote_for_message(mode)}, write {close_matches[0]}")
    # A network of Docker's may be a VPN or have no way out, which the ordinary network would not respect.
    if not re.fullmatch(r"default|(service|container):.+", mode):
        remedy = "write bridge, host, none or service:NAME, or join a declared network in 'networks'"
        raise compose_error_at(node, f"cannot be {quote_for_message(mode)}, {remedy}")
    return NetworkMode.BRIDGE


class NetworkAttachmentFields(ComposeMapping):
    """A service's settings for one network that it joins."""

    aliases = key(
        list_reader(lambda item: _check_host_name(item, string(item))),
        (),
        item_identity=scalar_text,
        empty=EmptyRule.COLLECTION,
    )
    """Additional DNS names for the service in that network."""
    ipv4_address = key(read_static_address, "", empty=EmptyRule.OPTIONAL)
    """A [static virtual IP](../guides/service-discovery.md#static-ips) for the service in that network. It is not the
    container's own address.
    """
    ipv6_address = ignored_key("has no effect, others reach the service by its names", reader=string)
    link_local_ips = ignored_key("have no effect, others reach the service by its names")
    interface_name = ignored_key("has no effect, a container has one interface for all of its networks")
    mac_address = ignored_key("has no effect, the engine assigns one to each container")
    driver_opts = ignored_key("have no effect, networks span all nodes")
    priority = ignored_key("has no effect, a container has one interface for all of its networks")
    gw_priority = ignored_key("has no effect, a container has one interface for all of its networks")


def _read_networks(node: Node, context: ParseContext) -> dict[str, NetworkAttachmentFields | None]:
    """Parse a service's `networks` into its per-network settings, by full network name."""
    if isinstance(node, Mapping):
        named = [(entry.key, entry.value) for entry in node.entries]
    else:
        named = [(string(item), null_node_at(item)) for item in expect_sequence(node).items]
    attachments: dict[str, NetworkAttachmentFields | None] = {}
    for name, settings in named:
        with context.collect_errors():
            full_name = full_network_name(settings, name, context)
            attachments[full_name] = None if is_null(settings) else NetworkAttachmentFields(settings, context)
    return attachments


def full_network_name(node: Node, name: str, context: ParseContext) -> str:
    """Return the cluster-wide name for a network's key in the file. Raises `ComposeError` if undeclared."""
    # This is None if the top-level `networks` section is invalid. Any name is then accepted.
    declared = context.networks
    if declared is not None and name not in declared:
        remedy = suggest_closest(name, declared, f"'{name}:' below 'networks:' at the top level")
        raise compose_error_at(node, f"the network {quote_for_message(name)} is not declared, {remedy}")
    return name if declared is None else declared[name]


def _read_links(node: Node) -> dict[str, str]:
    """Parse `SERVICE[:ALIAS]` items into services by alias. Items without an alias add nothing and are dropped."""
    links: dict[str, str] = {}
    for item in expect_sequence(node).items:
        service, _, alias = string(item).partition(":")
        if alias:
            links[_check_host_name(item, alias)] = service
    return links


def _check_host_name(node: Node, name: str) -> str:
    return check_pattern(
        node, name, _HOST_NAME, "is not a valid host name, write letters, digits, - and dots, like db.example.org"
    )


def _read_hostname_template(node: Node) -> str:
    """Parse `hostname`, validating it with a sample value in place of templates such as `{{.Task.Slot}}`."""
    _check_kernel_name(node, expand_placeholders(string(node), dict.fromkeys(VARIABLES.values(), "1")))
    return string(node)


def _read_domain_name(node: Node) -> str:
    return _check_kernel_name(node, string(node))


def _check_kernel_name(node: Node, name: str) -> str:
    """Validate a host or domain name that the kernel stores, which limits its length."""
    _check_host_name(node, name)
    if len(name) > KERNEL_NAME_MAX:
        raise compose_error_at(
            node, f"{quote_for_message(name)} has more than {KERNEL_NAME_MAX} characters, write a shorter name"
        )
    return name


def _as_items(node: Node) -> tuple[Node, ...]:
    return node.items if isinstance(node, Sequence) else (node,)


def _read_name_servers(node: Node) -> tuple[str, ...]:
    addresses = []
    for item in _as_items(node):
        text = scalar_as_text(item)
        if text:
            addresses.append(parse_ip_address(item, text, _EXAMPLE))
    return tuple(addresses)


def _read_search_domains(node: Node) -> tuple[str, ...]:
    domains = []
    for item in _as_items(node):
        name = string(item)
        # To resolvers, a single dot means no search domains.
        domains.append(name if name == "." else _check_host_name(item, name))
    return tuple(domains)


def _read_extra_hosts(node: Node) -> tuple[str, ...]:
    """Parse `extra_hosts` into `NAME:ADDRESS` strings, in order."""
    hosts: dict[str, None] = {}
    for item in expect_sequence(_normalize_extra_hosts(node)).items:
        value = string(item)
        name, separator, address = value.partition("=" if "=" in value else ":")
        if not separator:
            raise compose_error_at(item, f"{quote_for_message(value)} has no address, write NAME=ADDRESS")
        host = _check_host_name(item, name.strip())
        address = address.strip()
        if address != HOST_GATEWAY:
            address = parse_ip_address(item, address, _EXAMPLE)
        hosts[f"{host}:{address}"] = None
    return tuple(hosts)


def _normalize_extra_hosts(node: Node) -> Node:
    """Normalize `extra_hosts` to a list of `NAME=ADDRESS` strings."""
    if not isinstance(node, Mapping):
        return node
    hosts: list[Node] = []
    for entry in node.entries:
        for item in _as_items(entry.value):
            if isinstance(item, Scalar) and not is_null(item):
                hosts.append(replace(item, text=f"{entry.key}={item.text}", plain=False))
            else:
                hosts.append(item)  # `_read_extra_hosts` rejects it
    return Sequence(node.place, node.path, tuple(hosts))


class NetworkingFields(ComposeMapping):
    """The service keys for ports, networks, host names and DNS."""

    ports = list_key(
        LongPortFields.read, short=_read_short_port, item_identity=_port_identity, empty=EmptyRule.COLLECTION
    )
    """[Ports](../guides/ports.md) that every node forwards to healthy tasks: `[[ADDRESS:]PUBLISHED:]TARGET[/udp]` or a
    mapping. Without PUBLISHED, or with a range for one TARGET (`8000-8010:80`), the cluster picks a free port and keeps
    it. Two ranges must have the same length. `network_mode: host` publishes nothing.
    """
    expose = key(list_reader(scalar_as_text), (), empty=EmptyRule.COLLECTION)
    """Ports for other services. Only rootless Podman needs it."""
    network = key(_read_network_mode, NetworkMode.BRIDGE, name="network_mode", empty=EmptyRule.OPTIONAL)
    """`bridge` (the default), `host`, `none` or `service:NAME`. `host` tasks with the same port never share a node.
    `service:NAME` forms a [pod](../guides/pods.md), whose ports `NAME` publishes.
    """
    networks = key(
        _read_networks,
        EMPTY,
        normalize=names_to_mapping(null_node_at),
        nested_fields=NetworkAttachmentFields,
        path_suffix=".*",
        empty=EmptyRule.COLLECTION,
    )
    """Declared networks, in which services [resolve each other by name](../guides/service-discovery.md): names or a
    mapping. Default: the stack's own.
    """
    links = key(_read_links, EMPTY, empty=EmptyRule.COLLECTION)
    """`SERVICE:ALIAS`: a DNS alias for another service, visible only to this one."""
    external_links = ignored_key("have no effect, share an external network with the other stack")
    mac_address = ignored_key("has no effect, the engine assigns one to each container")
    hostname = key(_read_hostname_template, "", empty=EmptyRule.ABSENT)
    """The host name, which tasks in its networks resolve. Templates are expanded. Default: `SERVICE-SLOT` for a
    [replica with data](../concepts/data.md#host-names), otherwise the task's ID.
    """
    domainname = key(_read_domain_name, "", empty=EmptyRule.ABSENT)
    """The container's NIS domain."""
    extra_hosts = key(
        _read_extra_hosts, (), normalize=_normalize_extra_hosts, item_identity=scalar_text, empty=EmptyRule.COLLECTION
    )
    """Entries for /etc/hosts: `NAME=ADDRESS`, `NAME:ADDRESS` or a mapping.

    `host-gateway` means the task's own node. Naming a node [opens its
    ports](../guides/service-discovery.md#allow-access-to-nodes) to the task, except the agent's.
    """
    dns = key(_read_name_servers, (), normalize=wrap_in_list, item_identity=assignment_name, empty=EmptyRule.OPTIONAL)
    """[DNS servers](../guides/service-discovery.md#use-custom-dns-servers) for names that are not services."""
    dns_search = key(
        _read_search_domains, (), normalize=wrap_in_list, item_identity=assignment_name, empty=EmptyRule.ABSENT
    )
    """DNS search domains."""
    dns_options = key(
        list_reader(_read_resolver_option),
        (),
        name="dns_opt",
        normalize=wrap_in_list,
        item_identity=assignment_name,
        empty=EmptyRule.COLLECTION,
    )
    """Resolver options, such as ndots:2."""

    @property
    def aliases(self) -> dict[str, tuple[str, ...]]:
        """The service's DNS aliases, by network."""
        return {name: attachment.aliases if attachment else () for name, attachment in self.networks.items()}

    @property
    def fixed_addresses(self) -> dict[str, str]:
        """The service's static IPv4 addresses, by network."""
        addresses = {}
        for network, attachment in self.networks.items():
            if attachment and attachment.ipv4_address:
                addresses[network] = attachment.ipv4_address
        return addresses

    @property
    def network_namespace_owner(self) -> tuple[str, str]:
        """The kind (`service` or `container`) and name in `network_mode`. The name is "" if unshared."""
        kind, _, name = scalar_text(self.node_for_key("network_mode")).partition(":")
        return kind, name

    def to_exposed_ports(self) -> tuple[ExposedPort, ...]:
        """Return the TCP and UDP ports in `expose`. Other items are skipped, as containers do not need them."""
        ports: dict[ExposedPort, None] = {}
        for item in self.expose[:EXPOSED_MAX]:
            if match := re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/(tcp|udp))?", item.lower()):
                first, last, protocol = match.groups()
                first_port = max(int(first), 1)
                last_port = min(int(last or first), PORT_MAX)
                remaining_count = EXPOSED_MAX - len(ports)
                for target in range(first_port, last_port + 1)[:remaining_count]:
                    ports[ExposedPort(target=target, protocol="udp" if protocol == "udp" else "tcp")] = None
        return tuple(ports)

    def port_names(self) -> dict[str, int]:
        """Return target ports by SRV record label. Port names that are not DNS labels get no record."""
        # A DNS label has at most 63 characters, of which the leading `_` takes one.
        named = (port for port in self.ports if re.fullmatch(r"[A-Za-z0-9_-]{1,62}", port.name))
        return {f"_{port.name.lower()}._{port.protocol}": port.targets[0] for port in named}

    def to_published_ports(self, on_host: bool) -> tuple[ParsedPort, ...]:
        """Return the service's published ports. `on_host` is true for `network_mode: host`."""
        node = self.node_for_key("ports")
        if on_host and node is not None and self.ports:
            message = "nothing is published with 'network_mode: host': the program binds the node's ports directly"
            self.parse_context.warn(WarningKind.HOST_NETWORK_PORTS, node, message)
        parsed_ports: list[ParsedPort] = []
        for item in self.ports:
            with self.parse_context.collect_errors():
                # Charge the budget before expanding, because a range may cover all ports.
                self.parse_context.ports.consume(len(item.targets), item.node.place, item.node.path)
                if not on_host:
                    ports = _expand_port_range(item, self.parse_context)
                elif item.host and item.host not in WILDCARD_ADDRESSES:
                    problem = f"the program, not {item.host}, decides where it listens with 'network_mode: host'"
                    raise compose_error_at(item.node, f"{problem}, remove one of the two")
                else:
                    # Nothing is published on the host's network. The TCP ports are only recorded, so that the scheduler
                    # keeps tasks with equal ports on separate nodes.
                    targets = item.targets if item.protocol == "tcp" else ()
                    ports = [PublishedPort(target=target, published=target) for target in targets]
                for port in ports:
                    parsed_ports.append(ParsedPort(port, item.node, item.is_host_mode and not on_host))

        # Remove duplicates. As in Compose, the last one wins, and a missing host address equals 0.0.0.0.
        distinct_ports: dict[PublishedPort, ParsedPort] = {}
        for parsed in parsed_ports:
            host_address = parsed.port.host_address or _ANY_ADDRESS
            identity = parsed.port.model_copy(update={"host_address": host_address})
            distinct_ports[identity] = parsed
        return tuple(distinct_ports.values())
