"""Validation rules that span several configuration keys.

Each rule yields the key to change and an error message, in reporting order.
"""

import ipaddress
from collections import Counter
from collections.abc import Iterator

from swarmlet.node.config.settings import ConfigValues

PEER_PORTS = 4
"""Number of consecutive ports used from `address` on: peer traffic, task connections and DNS."""
RuleViolation = tuple[str, str]
"""A rule violation: (dotted key, error message)."""

UNIX_PATH_BYTES_MAX = 107
"""Kernel limit on a Unix socket path (sun_path without its terminating NUL)."""


def is_loopback(host: str) -> bool:
    """Return whether an IP address is a loopback address."""
    return ipaddress.ip_address(host).is_loopback


def is_wildcard(host: str) -> bool:
    """Return whether an IP address is 0.0.0.0 or ::."""
    return ipaddress.ip_address(host).is_unspecified


def find_rule_violations(config: ConfigValues) -> Iterator[RuleViolation]:
    """Yield every cross-key rule violation in a configuration."""
    yield from _check_bootstrap(config)

    # A device may be listed under only one kind.
    name_counts = Counter[str]()
    for devices in config.resources.named_devices.values():
        name_counts.update(devices.values())
    repeated_names = [name for name, count in name_counts.items() if count > 1]
    for name in repeated_names:
        yield "resources.devices", f"lists {name} under two device kinds, so two tasks could get it: list it only once"

    yield from _check_addresses(config)
    yield from _check_vips(config)


def _check_bootstrap(config: ConfigValues) -> Iterator[RuleViolation]:
    """Yield the contradictions among `bootstrap`, `join` and `join_token`."""
    if config.bootstrap and config.join_token:
        yield (
            "bootstrap",
            "can't be combined with join_token: set bootstrap on the first node, and join_token on all others",
        )
    if config.join_token and not config.join:
        yield "join_token", "needs join: name the address of at least one node of the cluster"
    if config.bootstrap and config.join:
        message = (
            "can't be combined with join: bootstrap creates a new cluster, join connects to an existing one; remove "
            "join on the first node and bootstrap on all others"
        )
        yield "bootstrap", message
    own_addresses = {config.address, config.advertise}
    if config.join and own_addresses.issuperset(config.join):
        yield "join", "lists only this node: add at least one other node, or remove it on the first node"


def _check_addresses(config: ConfigValues) -> Iterator[RuleViolation]:
    """Yield the problems of the node's addresses, ports, address ranges and API files."""
    peer_address = config.address
    api_address = config.api.listen
    if config.advertise is not None and is_wildcard(config.advertise.host):
        yield "advertise", "is not an address that peers can reach: give one of this host's addresses"
    if (config.api.cert_file is None) != (config.api.key_file is None):
        given_key = "api.key_file" if config.api.cert_file is None else "api.cert_file"
        yield given_key, "is not enough: give both api.cert_file and api.key_file, or neither"

    # The API must not listen on one of the consecutive ports that begin at the peer address.
    is_peer_port = peer_address.port <= api_address.port < peer_address.port + PEER_PORTS
    is_same_host = (
        peer_address.host == api_address.host or is_wildcard(peer_address.host) or is_wildcard(api_address.host)
    )
    if is_peer_port and is_same_host:
        yield (
            "api.listen",
            f"conflicts with this node's peer address {peer_address} and the three ports above it: use another port",
        )
    yield from _check_ingress_ports(config)

    # An empty range is disabled, and so cannot overlap the other.
    cidrs = (config.proxy.task_addresses, config.proxy.service_addresses)
    ranges = [ipaddress.ip_network(cidr) for cidr in cidrs if cidr]
    if len(ranges) > 1 and ranges[0].overlaps(ranges[1]):
        yield "proxy.task_addresses", f"overlaps proxy.service_addresses ({ranges[1]}): choose another range"
    if config.api.unix is not None and len(bytes(config.api.unix)) > UNIX_PATH_BYTES_MAX:
        yield "api.unix", f'must be at most {UNIX_PATH_BYTES_MAX} bytes long: set a shorter path, or "" for no socket'


def _check_ingress_ports(config: ConfigValues) -> Iterator[RuleViolation]:
    """Yield the conflicts of the ingress ports with each other and with the node's own ports."""
    http = config.ingress.http_port
    https = config.ingress.https_port
    if http and http == https:
        yield "ingress.https_port", "is the same as http_port: use another port"
    own_ports = {*range(config.address.port, config.address.port + PEER_PORTS), config.api.listen.port}
    for key, port in (("ingress.http_port", http), ("ingress.https_port", https)):
        if port in own_ports:
            yield (
                key,
                "conflicts with this node's own ports (address and the ports above it, api.listen): use another port",
            )


def _check_vips(config: ConfigValues) -> Iterator[RuleViolation]:
    """Yield the problems of the floating IPs (`ingress.vip`): each must be unused, and the proxy must listen on it."""
    proxy = config.proxy
    addresses = (config.address, config.advertise, config.api.listen, *config.join)
    own_addresses = {address.host for address in addresses if address}
    for vip in config.ingress.vip:
        if vip in own_addresses:
            yield "ingress.vip", f"contains a node's own address ({vip}): choose an unused address"
        for cidr in filter(None, (proxy.task_addresses, proxy.service_addresses)):
            if ipaddress.ip_address(vip) in ipaddress.ip_network(cidr):
                yield (
                    "ingress.vip",
                    f"contains an address in the task or service IP range ({cidr}): choose one in the nodes' subnet",
                )
        wildcard = "::" if ":" in vip else "0.0.0.0"
        listens_on_vip = proxy.listen_address in (wildcard, "::")  # "::" covers IPv4 too
        if config.serves_ingress and not listens_on_vip:
            yield "ingress.vip", f'needs the proxy to listen on {vip}: set proxy.listen_address = "{wildcard}"'
