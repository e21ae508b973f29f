"""Determines which hosts the cluster serves over HTTPS, and selects a certificate for each. Pure.

In order of priority, it prefers a valid certificate, an imported one over ACME, one that is not due for renewal, an
exact name over `*.parent`, and the later expiry.
"""

from collections.abc import Collection, Iterator

from swarmlet.model.certificates import CERTIFICATES, Certificate, CertificateSource
from swarmlet.model.ids import StackName, is_ip_address
from swarmlet.model.settings import SET_COMMAND
from swarmlet.model.state import ClusterState

ANY_HOST_NAME = "*"
WILDCARD = "*."
NEEDS_DNS_PROVIDER = f"a wildcard needs a DNS challenge: '{SET_COMMAND} ingress.acme.dns_from=SECRET' enables it"
PRIVATE_TLDS = frozenset(
    {
        "alt", "arpa", "corp", "example", "home", "internal", "intranet", "invalid", "lan", "local", "localdomain",
        "localhost", "onion", "private", "test",
    }
)  # fmt: skip
"""Top-level domains that no public CA certifies: reserved (RFC 6761) or used for private networks."""


def list_ingress_hosts(state: ClusterState) -> frozenset[str]:
    """Return the host names and wildcards of all ingress routes; `ANY_HOST_NAME` for a route without a host."""
    return frozenset(list_stacks_by_host(state))


def list_stacks_by_host(state: ClusterState) -> dict[str, set[StackName]]:
    """Return the stacks that have a route for each of the hosts of `list_ingress_hosts`."""
    stacks_by_host: dict[str, set[StackName]] = {}
    for stored in state.services.values():
        for route, policy in stored.value.spec.served_routes:
            if not policy.is_passthrough:
                stacks_by_host.setdefault(route.host or ANY_HOST_NAME, set()).add(stored.value.stack)
    return stacks_by_host


def wildcard_for(host: str) -> str:
    """Return the wildcard name that covers a host. A wildcard covers itself."""
    return WILDCARD + host.partition(".")[2]


def explain_not_certifiable(host: str, by_dns: bool, is_private_ca: bool = False) -> str:
    """Return why an ACME CA cannot certify the host, or an empty string. `by_dns` means DNS-01 is available."""
    if is_ip_address(host):
        return "it is an IP address"
    name = host.removeprefix(WILDCARD)
    top_level_domain = name.rpartition(".")[2]
    is_public = "." in name and top_level_domain not in PRIVATE_TLDS
    # No CA can validate a route without a host, or a name that means the CA's own machine.
    can_be_validated = name not in ("", ANY_HOST_NAME) and top_level_domain != "localhost"
    if not is_public and not (is_private_ca and can_be_validated):
        return "it is not a public domain name"
    is_wildcard = host != name
    if is_wildcard and not by_dns:
        return NEEDS_DNS_PROVIDER
    return ""


def certificates_from_sources(state: ClusterState, *sources: CertificateSource) -> Iterator[Certificate]:
    """Yield the stored certificates that come from the given sources."""
    for stored in state.tables[CERTIFICATES].objects.values():
        if stored.value.source in sources:
            yield stored.value


def find_internal_ca(state: ClusterState) -> Certificate | None:
    """Return the cluster's internal ingress CA, which signs for hosts that have no other certificate."""
    return next(certificates_from_sources(state, CertificateSource.INTERNAL_CA), None)


def select_certificates(state: ClusterState, hosts: Collection[str], now: float) -> dict[str, Certificate]:
    """Select the best imported or ACME certificate for each host that has one.

    Names that appear only in a certificate are included, since a route may match any host.
    """
    by_name: dict[str, list[Certificate]] = {}
    for certificate in certificates_from_sources(state, CertificateSource.IMPORTED, CertificateSource.ACME):
        for name in certificate.names:
            by_name.setdefault(name, []).append(certificate)

    selected = {}
    for host in {*hosts, *by_name}:
        candidates = [*by_name.get(host, ()), *by_name.get(wildcard_for(host), ())]
        if candidates:
            selected[host] = max(candidates, key=lambda certificate: _rank(certificate, host, now))
    return selected


def _rank(certificate: Certificate, host: str, now: float) -> tuple[bool, bool, bool, bool, float]:
    """Return the sort key of a certificate for a host. The certificate with the highest key is served."""
    is_valid = certificate.valid_from <= now < certificate.expires_at
    is_imported = certificate.source is CertificateSource.IMPORTED
    # A host's own certificate is no longer renewed once a wildcard covers the host, so it gives way before it expires.
    is_fresh = now < certificate.renew_at
    has_exact_name = host in certificate.names
    return is_valid, is_imported, is_fresh, has_exact_name, certificate.expires_at
