"""Which hosts the cluster answers for over HTTPS, and with which certificate each. Pure.

A certificate that is valid comes before one that isn't, an imported one before one that was got by ACME, the host's own
before that of `*.parent`, and then the one that ends later.
"""

from collections.abc import Collection, Iterator

from swarmlet.model.certificates import CERTIFICATES, Certificate, Source
from swarmlet.model.ids import is_ip_address
from swarmlet.model.state import ClusterState

ANY, WILDCARD = "*", "*."
NOT_PUBLIC = frozenset(
    {
        "alt", "arpa", "corp", "example", "home", "internal", "intranet", "invalid", "lan", "local", "localdomain",
        "localhost", "onion", "private", "test",
    }
)  # fmt: skip
"""Last labels that no public authority certifies: reserved (RFC 6761), or meant for networks of one's own."""


def hosts_of(state: ClusterState) -> frozenset[str]:
    """Those that routes name, patterns among them; `ANY` where one names none."""
    return frozenset(route.host or ANY for each in state.services.values() for route, _ in each.value.spec.answered)


def pattern_of(host: str) -> str:
    """The one that covers it; a pattern's is itself."""
    return WILDCARD + host.partition(".")[2]


def why_not_public(host: str, by_dns: bool) -> str:
    """What keeps public authorities from certifying it; empty where nothing does. `by_dns`: names can be proved so."""
    if is_ip_address(host):
        return "it is an address"
    name = host.removeprefix(WILDCARD)
    if "." not in name or name.rpartition(".")[2] in NOT_PUBLIC:
        return "it is no public name"
    if host != name and not by_dns:
        return "for a wildcard ingress.acme.dns_command is needed"
    return ""


def certificates_of(state: ClusterState, *sources: Source) -> Iterator[Certificate]:
    for each in state.tables[CERTIFICATES].objects.values():
        if each.value.source in sources:
            yield each.value


def own_authority(state: ClusterState) -> Certificate | None:
    """It signs for hosts that have no certificate of another one."""
    return next(certificates_of(state, Source.AUTHORITY), None)


def served(state: ClusterState, hosts: Collection[str], now: float) -> dict[str, Certificate]:
    """For hosts that have one. Names that only a certificate has are served too: a route may be for any host."""
    by_name: dict[str, list[Certificate]] = {}
    for each in certificates_of(state, Source.IMPORTED, Source.ACME):
        for name in each.names:
            by_name.setdefault(name, []).append(each)
    found = {}
    for host in {*hosts, *by_name}:
        candidates = [*by_name.get(host, ()), *by_name.get(pattern_of(host), ())]
        if candidates:
            found[host] = max(candidates, key=lambda each: _rank(each, host, now))
    return found


def shown(state: ClusterState, name: str, now: float) -> tuple[str, Certificate | None]:
    """To a client that asks for this name: the host that stands for it, and that one's certificate.

    None: the cluster's own authority signs one.
    """
    hosts = hosts_of(state)
    found = served(state, hosts, now)
    host = next((each for each in (name, pattern_of(name)) if each in hosts or each in found), ANY)
    return host, found.get(host)


def _rank(certificate: Certificate, host: str, now: float) -> tuple[bool, bool, bool, float]:
    is_valid = certificate.begins_at <= now < certificate.ends_at
    return is_valid, certificate.source is Source.IMPORTED, host in certificate.names, certificate.ends_at
