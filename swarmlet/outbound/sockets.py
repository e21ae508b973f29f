"""TCP connections under the outbound rules. All coroutines raise `ConnectionFailed`.

A name is resolved once, and the connection goes to the address that was checked, so DNS cannot answer differently in
between. A proxy resolves names itself: see `check_before_proxy`.
"""

import asyncio
import os
import socket
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import ip_address

from yarl import URL

from swarmlet.model.ids import Address
from swarmlet.outbound.errors import AddressRefused, ConnectionFailed
from swarmlet.outbound.rules import OutboundRules

CONNECT_TIMEOUT_S = 10.0
"""The timeout for connecting. It excludes DNS, which needs 5 s to give up on one dead server."""
RESOLVE_TIMEOUT_S = 30.0
ATTEMPT_TIMEOUT_S = 3.0
"""The connect timeout for each of a name's addresses but the last, so that a dead one causes little delay."""
ADDRESSES_MAX = 8
BUFFER_BYTES = 256 * 1024

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def resolve_allowed(rules: OutboundRules, host: str, port: int) -> list[str]:
    """Resolve a host and return the IP addresses that the rules allow. Raises `AddressRefused` if none is allowed."""
    allowed = list[str]()
    refusals = list[AddressRefused]()
    for address in await _resolve(host, port):
        try:
            rules.check_address(address, port)
            allowed.append(address)
        except AddressRefused as refusal:
            refusals.append(refusal)
    if not allowed:
        raise refusals[0]
    return allowed[:ADDRESSES_MAX]


async def connect(rules: OutboundRules, host: str, port: int) -> socket.socket:
    """Connect to a server without a proxy, and return the socket, which does not block."""
    return await _connect_to_any(await resolve_allowed(rules, host, port), port)


async def choose_address(rules: OutboundRules, host: str, port: int) -> str:
    """Return the IP address to give, in place of the name, to a program that connects by itself."""
    addresses = await resolve_allowed(rules, host, port)
    if len(addresses) == 1:
        return addresses[0]
    # Given one IP address, the program cannot fall back to another, such as from IPv6 to IPv4. So a test connection
    # finds an address that works.
    with await _connect_to_any(addresses, port) as probe, _translate_errors():
        return str(probe.getpeername()[0])


async def check_before_proxy(rules: OutboundRules, url: URL) -> None:
    """Raise `AddressRefused` if a URL that will be requested through a proxy leads to a forbidden address.

    For HTTPS, names are not resolved and only a literal IP address is checked. This host may have no DNS for outside
    names, and a name that leads to the proxy's loopback fails anyway, since no server there has its certificate.
    """
    host = url.raw_host or ""
    port = url.port or 0
    try:
        addresses = await _resolve(host, port, socket.AI_NUMERICHOST if url.scheme == "https" else 0)
    except ConnectionFailed:
        return  # the name is left for the proxy to resolve
    for address in addresses:
        rules.check_address(address, port)


async def open_tunnel(rules: OutboundRules, url: URL) -> Streams:
    """Connect to the server of an HTTP or HTTPS URL, through the host's proxy if it has one for that URL."""
    host = url.raw_host or ""
    port = url.port or 0
    proxy = rules.find_proxy(url)
    with _translate_errors():
        if proxy is None:
            return await asyncio.open_connection(sock=await connect(rules, host, port), limit=BUFFER_BYTES)
        await check_before_proxy(rules, url)
        async with asyncio.timeout(RESOLVE_TIMEOUT_S + CONNECT_TIMEOUT_S):
            return await _open_through_proxy(URL(proxy), Address(host, port))


def describe_os_error(error: OSError) -> str:
    """Return why a connection failed, without the address that Python adds to some messages."""
    if isinstance(error, TimeoutError):
        return "it sent no response in time"
    return f"the connection has failed ({os.strerror(error.errno) if error.errno else 'no address responds'})"


async def _resolve(host: str, port: int, flags: int = 0) -> list[str]:
    """Return the distinct IP addresses of a host, in the resolver's order of preference."""
    try:
        async with asyncio.timeout(RESOLVE_TIMEOUT_S):
            answers = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=flags)
    except (OSError, ValueError) as error:
        raise ConnectionFailed("its name cannot be resolved") from error
    return list(dict.fromkeys(str(address[0]) for *_, address in answers))


async def _connect_to_any(addresses: list[str], port: int) -> socket.socket:
    """Try the addresses in order, and return the first connection that succeeds."""
    *preferred, last = addresses
    for address in preferred:
        with suppress(ConnectionFailed):  # go on to the next address; only the last one's error is raised
            return await _connect_to(address, port, ATTEMPT_TIMEOUT_S)
    return await _connect_to(last, port, CONNECT_TIMEOUT_S)


async def _connect_to(address: str, port: int, timeout_s: float) -> socket.socket:
    """Connect a non-blocking socket to one IP address. The socket is closed on failure or cancellation."""
    family = socket.AF_INET if ip_address(address).version == 4 else socket.AF_INET6
    with _translate_errors(), ExitStack() as on_failure:
        connection = on_failure.enter_context(socket.socket(family, socket.SOCK_STREAM))
        connection.setblocking(False)
        async with asyncio.timeout(timeout_s):
            await asyncio.get_running_loop().sock_connect(connection, (address, port))
        on_failure.pop_all()  # cancels the cleanup, so that the socket stays open
    return connection


async def _open_through_proxy(proxy: URL, server: Address) -> Streams:
    """Open a tunnel with CONNECT (RFC 9110, section 9.3.6). The host's admin has chosen the proxy's address."""
    lines = [f"CONNECT {server} HTTP/1.1", f"Host: {server}"]
    if proxy.user:
        login = b64encode(f"{proxy.user}:{proxy.password or ''}".encode()).decode()
        lines.append(f"Proxy-Authorization: Basic {login}")

    uses_tls = proxy.scheme == "https"
    try:
        reader, writer = await asyncio.open_connection(proxy.raw_host, proxy.port, ssl=uses_tls, limit=BUFFER_BYTES)
    except OSError as error:
        raise ConnectionFailed("the proxy accepts no connection") from error

    with ExitStack() as on_failure:
        on_failure.callback(writer.close)
        writer.write("\r\n".join([*lines, "", ""]).encode())
        try:
            head = await reader.readuntil(b"\r\n\r\n")
            status = int(head.split()[1])
        except (asyncio.IncompleteReadError, asyncio.LimitOverrunError, IndexError, ValueError) as error:
            raise ConnectionFailed("the proxy does not respond with HTTP") from error
        if not 200 <= status < 300:
            raise ConnectionFailed(f"the proxy returned status {status}")
        on_failure.pop_all()
    return reader, writer


@contextmanager
def _translate_errors() -> Iterator[None]:
    """Convert socket and address errors into `ConnectionFailed`, with a message that names no address."""
    try:
        yield
    except OSError as error:
        raise ConnectionFailed(describe_os_error(error)) from error
    except (ValueError, OverflowError) as error:
        raise ConnectionFailed("its address, or that of the proxy, is malformed") from error
