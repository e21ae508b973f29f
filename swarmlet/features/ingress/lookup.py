"""Looks up the addresses of host names with this machine's resolver, within a deadline."""

import socket
import threading
import time
from collections.abc import Sequence
from ipaddress import ip_address

LOOKUP_TIMEOUT_S = 3.0
LOOKUPS_MAX = 32


def resolve_hosts(hosts: Sequence[str]) -> dict[str, set[str]]:
    """Look up host names in parallel, and return the addresses of each. Blocks.

    A name that does not exist gets an empty set. A name whose lookup failed or timed out is omitted.
    """
    resolved: dict[str, set[str]] = {}

    def resolve(host: str) -> None:
        try:
            # A wildcard is tested with a made-up label. The final dot disables the resolver's search domains.
            answers = socket.getaddrinfo(host.replace("*", "swarmlet-wildcard") + ".", None)
            resolved[host] = {str(ip_address(socket_address[0])) for *_, socket_address in answers}
        except (OSError, UnicodeError) as error:
            if isinstance(error, socket.gaierror) and error.errno in (socket.EAI_NONAME, socket.EAI_NODATA):
                resolved[host] = set()

    # A lookup cannot be cancelled. Daemon threads let the process exit while a lookup is still running.
    threads = [threading.Thread(target=resolve, args=(host,), daemon=True) for host in hosts[:LOOKUPS_MAX]]
    deadline = time.monotonic() + LOOKUP_TIMEOUT_S
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
    return dict(resolved)
