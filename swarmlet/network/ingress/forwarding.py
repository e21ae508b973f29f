"""What a service is told of its clients, who all reach it through the ingress. Pure.

`X-Forwarded-*` are what most read, `Forwarded` is the standard (RFC 7239), and `X-Request-Id` joins the logs of all
that a request passes. A client can write them as well as we can: what it says counts only if it is a trusted proxy.
"""

import os
from collections.abc import Collection
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network
from itertools import count, takewhile
from typing import NamedTuple

from swarmlet.network.ingress.heads import FRONT_CLIENT, Apart, Fields
from swarmlet.network.ingress.targets import AUTHORITY
from swarmlet.network.protocol.callers import address_of, plain

Networks = Collection[IPv4Network | IPv6Network]

_process, _requests = os.urandom(8).hex(), count()
REQUEST_ID_MAX = 128


class Asker(NamedTuple):
    """Whose request it is, as far as it can be known."""

    address: str
    is_secure: bool
    """Whether it came by HTTPS, to us or to a trusted proxy."""
    port: int
    """Where it came in."""


FRONT = Asker("", is_secure=False, port=0)
"""This host's own Envoy, which names its client in each request."""


class Forwarding(NamedTuple):
    asker: Asker
    request_id: str
    fields: Fields


def is_in(networks: Networks, address: str) -> bool:
    at = address_of(address)
    return any(at in each for each in networks)


def forwarding(peer: Asker, authority: bytes, apart: Apart, trusted: Networks) -> Forwarding:
    """`peer`: whoever is connected to us."""
    if peer is FRONT:
        address, scheme, port = apart[FRONT_CLIENT].decode().split()
        peer = Asker(plain(address.partition("%")[0]), scheme == "https", int(port))
    if trusted and is_in(trusted, peer.address):
        return _by_proxy(peer, authority, apart, trusted)
    request_id = f"{_process}{next(_requests):08x}"
    return Forwarding(peer, request_id, [*_told_of(peer, authority), (b"X-Request-Id", request_id.encode())])


@lru_cache(maxsize=4096)
def _told_of(peer: Asker, host: bytes) -> tuple[tuple[bytes, bytes], ...]:
    """The same for all requests of a connection."""
    proto = b"https" if peer.is_secure else b"http"
    address = peer.address.encode()
    return (
        (b"X-Forwarded-For", address),
        (b"X-Real-IP", address),
        (b"X-Forwarded-Host", host),
        (b"X-Forwarded-Proto", proto),
        (b"X-Forwarded-Port", b"%d" % peer.port),
        (b"Forwarded", _forwarded(address, host, proto)),
    )


def _forwarded(address: bytes, host: bytes, proto: bytes) -> bytes:
    """One element (RFC 7239, 4). What has a colon has to be quoted."""
    return b"for=%b;host=%b;proto=%b" % (_node(address), b'"%b"' % host if b":" in host else host, proto)


def _node(address: bytes) -> bytes:
    return b'"[%b]"' % address if b":" in address else address


def _by_proxy(proxy: Asker, authority: bytes, apart: Apart, trusted: Networks) -> Forwarding:
    """It has said for whom it asks; each proxy adds to the end whom it has heard."""
    chain = _chain(apart.get(b"x-forwarded-for", b"").decode("latin-1"))
    asker = proxy._replace(address=_client(chain, trusted) or proxy.address)
    proto = apart.get(b"x-forwarded-proto", b"").lower()
    if proto in (b"http", b"https"):
        asker = asker._replace(is_secure=proto == b"https", port=443 if proto == b"https" else 80)
    port = apart.get(b"x-forwarded-port", b"")
    if port.isdigit() and len(port) <= len("65535"):
        asker = asker._replace(port=int(port))
    host = apart.get(b"x-forwarded-host", b"")  # many pass on what a client says there
    host = host if AUTHORITY.fullmatch(host) else authority
    request_id = apart.get(b"x-request-id", b"").decode("latin-1")
    if not request_id or len(request_id) > REQUEST_ID_MAX:
        request_id = f"{_process}{next(_requests):08x}"
    fields = dict(_told_of(asker, host))
    fields[b"X-Forwarded-For"] = ", ".join([*chain, proxy.address]).encode()
    before = apart.get(b"forwarded") or b", ".join([b"for=" + _node(each.encode()) for each in chain])
    own = _forwarded(proxy.address.encode(), authority, b"https" if proxy.is_secure else b"http")
    fields[b"Forwarded"] = b", ".join(filter(None, (before, own)))
    return Forwarding(asker, request_id, [*fields.items(), (b"X-Request-Id", request_id.encode("latin-1"))])


def _client(chain: list[str], trusted: Networks) -> str:
    """The last one that is no trusted proxy: whoever came before could have written anything."""
    for address in reversed(chain):
        if not is_in(trusted, address):
            return address
    return chain[0] if chain else ""


def _chain(said: str) -> list[str]:
    """Up to what can't be read, from the end: who came before that one is nobody's to say."""
    found = list(takewhile(bool, (_address(each.strip()) for each in reversed(said.split(",")))))
    return found[::-1]


def _address(said: str) -> str:
    """Some proxies add the client's port. Empty where it is none."""
    if said.startswith("["):
        said = said[1:].partition("]")[0]
    elif said.count(":") == 1:
        said = said.partition(":")[0]
    try:
        return str(address_of(said))
    except ValueError:
        return ""
