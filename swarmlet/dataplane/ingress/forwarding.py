"""Forwarding headers, which tell a service about the original client. No I/O.

`X-Forwarded-*` is the common convention, `Forwarded` is the standard (RFC 7239), and `X-Request-Id` correlates logs.
Clients can forge these headers, so incoming values are used only if they come from a trusted proxy.
A client's own `X-Request-Id` is passed on, because webhooks may sign it. The ingress's own log does not use it.
"""

import os
from collections.abc import Collection
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network
from itertools import count, takewhile
from typing import NamedTuple

from swarmlet.dataplane.ingress.heads import PROXY_ASSERTED_HEADERS, ControlHeaders, Fields
from swarmlet.dataplane.ingress.targets import AUTHORITY
from swarmlet.dataplane.protocol.callers import parse_client_ip

Networks = Collection[IPv4Network | IPv6Network]

_REQUEST_ID_PREFIX = os.urandom(8).hex()
_request_numbers = count()
REQUEST_ID_LENGTH_MAX = 128
CLIENT_ADDRESS_HEADERS = frozenset({b"forwarded", b"x-forwarded-for", b"x-real-ip"})


class ClientInfo(NamedTuple):
    """The origin of a request, as far as it can be determined."""

    address: str
    is_secure: bool
    """True if the request reached the ingress or a trusted proxy over HTTPS."""
    port: int
    """The port that the client connected to."""
    is_behind_untrusted_proxy: bool = False
    """True if `address` is probably not the real client's, because the request names another."""


class ForwardingInfo(NamedTuple):
    """A request's original client, ID and forwarding headers."""

    client: ClientInfo
    request_id: str
    fields: Fields


def is_in_networks(networks: Networks, address: str) -> bool:
    """Return whether an address is in one of the networks."""
    ip = parse_client_ip(address)
    return any(ip in network for network in networks)


def resolve_forwarding(
    peer: ClientInfo, authority: bytes, control_headers: ControlHeaders, trusted_proxies: Networks
) -> ForwardingInfo:
    """Determine a request's client, ID and forwarding headers. `peer` is the directly connected party."""
    if trusted_proxies and is_in_networks(trusted_proxies, peer.address):
        return _resolve_via_proxy(peer, authority, control_headers, trusted_proxies)
    names_another_client = control_headers and not CLIENT_ADDRESS_HEADERS.isdisjoint(control_headers)
    if names_another_client:
        peer = peer._replace(is_behind_untrusted_proxy=True)
    request_id = f"{_REQUEST_ID_PREFIX}{next(_request_numbers):08x}"
    forwarded_id = control_headers.get(b"x-request-id") or request_id.encode()
    return ForwardingInfo(peer, request_id, [*_forwarding_headers(peer, authority), (b"X-Request-Id", forwarded_id)])


@lru_cache(maxsize=4096)
def _forwarding_headers(peer: ClientInfo, host: bytes) -> tuple[tuple[bytes, bytes], ...]:
    """Build the forwarding headers that are the same for all requests of a connection."""
    proto = b"https" if peer.is_secure else b"http"
    address = peer.address.encode()
    return (
        (b"X-Forwarded-For", address),
        (b"X-Real-IP", address),
        (b"X-Forwarded-Host", host),
        (b"X-Forwarded-Proto", proto),
        (b"X-Forwarded-Port", b"%d" % peer.port),
        (b"Forwarded", _format_forwarded_element(address, host, proto)),
    )


def _format_forwarded_element(address: bytes, host: bytes, proto: bytes) -> bytes:
    """Format one `Forwarded` element (RFC 7239, 4). Values with a colon must be quoted."""
    return b"for=%b;host=%b;proto=%b" % (_format_node(address), b'"%b"' % host if b":" in host else host, proto)


def _format_node(address: bytes) -> bytes:
    """Format an address for the `Forwarded` header, where IPv6 addresses need brackets and quotes."""
    return b'"[%b]"' % address if b":" in address else address


def _resolve_via_proxy(
    proxy: ClientInfo, authority: bytes, control_headers: ControlHeaders, trusted_proxies: Networks
) -> ForwardingInfo:
    """Extend the forwarding headers from a trusted proxy. Each proxy appends the address of its peer."""
    chain = _parse_forwarded_for(control_headers.get(b"x-forwarded-for", b"").decode("latin-1"))
    address = _original_client(chain, trusted_proxies) or proxy.address
    # If the chain begins before `address`, then `address` is itself a proxy, but not a trusted one.
    has_earlier_hops = bool(chain) and address != chain[0]
    names_client_without_chain = not chain and not CLIENT_ADDRESS_HEADERS.isdisjoint(control_headers)
    is_behind_untrusted_proxy = has_earlier_hops or names_client_without_chain
    client = proxy._replace(address=address, is_behind_untrusted_proxy=is_behind_untrusted_proxy)

    # Adopt the scheme, port, host and request ID that the proxy reports, where they are valid.
    proto = control_headers.get(b"x-forwarded-proto", b"").lower()
    if proto in (b"http", b"https"):
        client = client._replace(is_secure=proto == b"https", port=443 if proto == b"https" else 80)
    port = control_headers.get(b"x-forwarded-port", b"")
    if port.isdigit() and len(port) <= len("65535"):
        client = client._replace(port=int(port))

    host = control_headers.get(b"x-forwarded-host", b"")  # many proxies pass on the client's value unchecked
    host = host if AUTHORITY.fullmatch(host) else authority
    request_id = control_headers.get(b"x-request-id", b"").decode("latin-1")
    if not request_id or len(request_id) > REQUEST_ID_LENGTH_MAX:
        request_id = f"{_REQUEST_ID_PREFIX}{next(_request_numbers):08x}"

    # Build the headers for the service, with the proxy appended to the chain of addresses.
    fields = dict(_forwarding_headers(client, host))
    fields |= {name.title(): value for name, value in control_headers.items() if name in PROXY_ASSERTED_HEADERS}
    fields[b"X-Forwarded-For"] = ", ".join([*chain, proxy.address]).encode()
    earlier_hops = control_headers.get(b"forwarded")
    if not earlier_hops:
        earlier_hops = b", ".join([b"for=" + _format_node(address.encode()) for address in chain])
    last_hop = _format_forwarded_element(proxy.address.encode(), authority, b"https" if proxy.is_secure else b"http")
    fields[b"Forwarded"] = b", ".join(filter(None, (earlier_hops, last_hop)))
    fields[b"X-Request-Id"] = control_headers.get(b"x-request-id") or request_id.encode()
    return ForwardingInfo(client, request_id, list(fields.items()))


def _original_client(chain: list[str], trusted_proxies: Networks) -> str:
    """Return the last address that is not a trusted proxy. Earlier entries could be forged."""
    for address in reversed(chain):
        if not is_in_networks(trusted_proxies, address):
            return address
    return chain[0] if chain else ""


def _parse_forwarded_for(header: str) -> list[str]:
    """Return the addresses in X-Forwarded-For that follow its last invalid entry. Earlier entries are unreliable."""
    last_to_first = (_parse_address(entry.strip()) for entry in reversed(header.split(",")))
    valid_addresses = list(takewhile(bool, last_to_first))  # an invalid entry is parsed as ""
    return valid_addresses[::-1]


def _parse_address(entry: str) -> str:
    """Parse an IP address, dropping the port that some proxies add. Returns "" if it is invalid."""
    if entry.startswith("["):
        entry = entry[1:].partition("]")[0]
    elif entry.count(":") == 1:
        entry = entry.partition(":")[0]
    try:
        return str(parse_client_ip(entry))
    except ValueError:
        return ""
