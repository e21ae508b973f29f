"""Tells which DNS records public host names need, and whether this machine's resolver already returns them."""

import socket
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from ipaddress import ip_address

LOOKUP_TIMEOUT_S = 3.0
LOOKUPS_MAX = 32


def describe_dns(hosts: Sequence[str], ingress_addresses: Sequence[str]) -> Iterator[str]:
    """Yield a line for each host about its DNS records. `ingress_addresses` are the ingress's public addresses."""
    records = ", ".join(f"{'AAAA' if ':' in address else 'A'} {address}" for address in ingress_addresses)
    resolved = resolve_hosts(hosts)
    for host in hosts:
        addresses = resolved.get(host)  # None if the lookup failed, and empty if the name does not exist
        if addresses and addresses <= set(ingress_addresses):
            yield f"{host}: DNS is correct: it resolves to {_join(addresses)} (the ingress has {records})"
            continue

        if not ingress_addresses:
            advice = "no ingress node has a public address: point its DNS records to what forwards to the nodes"
        else:
            advice = f"it needs the DNS records {records}" + (", unless a proxy forwards to those" if addresses else "")

        if addresses is None:
            yield f"{host}: {advice}; its current records are unknown (no answer from DNS)"
        elif addresses:
            yield f"{host}: {advice}; it resolves to {_join(addresses)}"
        else:
            yield f"{host}: {advice}; it does not resolve yet"


def resolve_hosts(hosts: Sequence[str]) -> dict[str, set[str]]:
    """Look up host names in parallel, and return the addresses of each.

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

    # A lookup cannot be cancelled. Daemon threads let the command exit while a lookup is still running.
    threads = [threading.Thread(target=resolve, args=(host,), daemon=True) for host in hosts[:LOOKUPS_MAX]]
    deadline = time.monotonic() + LOOKUP_TIMEOUT_S
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
    return dict(resolved)


def _join(addresses: Collection[str]) -> str:
    return ", ".join(sorted(addresses))
