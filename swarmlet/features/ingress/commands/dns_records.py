"""Tells which DNS records public host names need, and whether this machine's resolver already returns them."""

from collections.abc import Collection, Iterator, Sequence

from swarmlet.features.ingress.lookup import resolve_hosts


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


def _join(addresses: Collection[str]) -> str:
    return ", ".join(sorted(addresses))
