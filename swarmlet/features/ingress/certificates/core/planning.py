"""Plans which ACME orders to create and which to cancel. Pure.

- Each name gets its own certificate, so that failures are isolated. When many names of one domain need their first
  certificate at once, they share some, because CAs limit certificates per domain and week.
- Names that were certified together are renewed together, so that the CA recognizes a renewal.
- No name is in two orders. A failed name waits in an order of its own (`orders.plan_order_retry`).
- A name is not ordered if it has an imported certificate, or if its wildcard is ordered and not failing.
"""

from collections.abc import Collection, Iterator

from msgspec import Struct

from swarmlet.model.certificates import ACCOUNTS, CERTIFICATES, ORDERS, Certificate, CertificateSource
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.network.certificate_hosts import (
    WILDCARD,
    certificates_from_sources,
    explain_not_certifiable,
    wildcard_for,
)

DAY_S = 86_400.0
IMPORTED_REPLACEMENT_LEAD_S = 7 * DAY_S
"""An imported certificate stops counting this long before it expires, so that ACME replaces a forgotten one in time."""
SEPARATE_CERTIFICATES_MAX = 10
NAMES_PER_CERTIFICATE_MAX = 50
"""The most names per certificate. CAs allow 100."""
ORDERS_MAX = 20
"""The most concurrent orders. More would gain nothing, and CAs limit them."""
EXPIRED_RETENTION_S = 30 * DAY_S
"""How long an expired certificate is kept."""


class AcmeOptions(Struct, frozen=True):
    """The ACME directory URL and the available challenge types."""

    directory: str
    by_dns: bool = False
    """Whether DNS-01 challenges are available, which wildcards require."""


def names_needing_acme(state: ClusterState, hosts: Collection[str], acme: AcmeOptions, now: float) -> frozenset[str]:
    """Return the names that should have an ACME certificate."""
    imported_names: set[str] = set()
    for certificate in certificates_from_sources(state, CertificateSource.IMPORTED):
        if certificate.expires_at - IMPORTED_REPLACEMENT_LEAD_S > now:
            imported_names.update(certificate.names)

    candidates = set()
    for host in hosts:
        obstacle = explain_not_certifiable(host, acme.by_dns)  # "" if a public CA can certify the host
        if obstacle:
            continue
        if host not in imported_names and wildcard_for(host) not in imported_names:
            candidates.add(host)

    # A host needs no certificate of its own if a wildcard covers it. The exception is a wildcard whose order is failing
    # and that has no valid certificate.
    failing_names: set[str] = set()
    for order in state.tables[ORDERS].objects.values():
        if order.value.failures:
            failing_names.update(order.value.names)
    for certificate in certificates_from_sources(state, CertificateSource.ACME):
        if certificate.expires_at > now:
            failing_names.difference_update(certificate.names)
    wildcards = {host for host in candidates - failing_names if host.startswith(WILDCARD)}
    return frozenset(host for host in candidates if host in wildcards or wildcard_for(host) not in wildcards)


def plan_due_orders(
    state: ClusterState, names: Collection[str], acme: AcmeOptions, now: float
) -> list[tuple[str, ...]]:
    """Return the names to order now, grouped by the certificate that they will share."""
    orders = state.tables[ORDERS].objects.values()
    ordered_names: set[str] = set()
    for order in orders:
        ordered_names.update(order.value.names)

    # For each name, find the certificate from this CA that expires last.
    latest_by_name: dict[str, Certificate] = {}
    certificates = certificates_from_sources(state, CertificateSource.ACME)
    for certificate in sorted(certificates, key=lambda certificate: certificate.expires_at):
        if certificate.directory == acme.directory:
            latest_by_name |= dict.fromkeys(certificate.names, certificate)

    # Names that share a certificate are renewed together, so that the CA recognizes a renewal.
    new_names: list[str] = []
    renewals: dict[str, list[str]] = {}
    for name in sorted(set(names) - ordered_names):
        if name not in latest_by_name:
            new_names.append(name)
        elif latest_by_name[name].renew_at <= now:
            renewals.setdefault(latest_by_name[name].key, []).append(name)

    groups = [*map(tuple, renewals.values()), *_group_names(new_names)]
    # An order that is waiting for its retry after a failure does not count against the limit.
    active_order_count = sum(1 for order in orders if order.value.wait_until <= now)
    return groups[: max(0, ORDERS_MAX - active_order_count)]


def _group_names(names: list[str]) -> Iterator[tuple[str, ...]]:
    """Yield the groups of new names that will share a certificate. Usually each name gets its own."""
    by_domain: dict[str, list[str]] = {}
    for name in names:
        parent_domain = wildcard_for(name)  # `*.example.org` for `shop.example.org`
        by_domain.setdefault(parent_domain, []).append(name)
    for domain_names in by_domain.values():
        # CAs limit the certificates per domain and week, so many new names in one domain share certificates.
        size = NAMES_PER_CERTIFICATE_MAX if len(domain_names) > SEPARATE_CERTIFICATES_MAX else 1
        for start in range(0, len(domain_names), size):
            yield tuple(domain_names[start : start + size])


def plan_certificate_cleanup(
    state: ClusterState, names: Collection[str], acme: AcmeOptions, now: float
) -> list[Transaction]:
    """Return transactions that delete long-expired certificates, obsolete orders, and the problems of other CAs."""
    changes = []
    for order in state.tables[ORDERS].objects.values():
        are_names_needed = set(order.value.names) <= set(names)
        if not are_names_needed or order.value.directory != acme.directory:
            changes.append(order.build_delete("certificate no longer needed"))

    for stored in state.tables[CERTIFICATES].objects.values():
        certificate = stored.value
        if certificate.source is CertificateSource.ACME and certificate.expires_at + EXPIRED_RETENTION_S < now:
            changes.append(stored.build_delete("remove an expired certificate"))

    for account in state.tables[ACCOUNTS].objects.values():
        if account.value.problem and account.value.directory != acme.directory:
            changes.append(account.build_update("the CA is no longer used", problem="", problem_since=0.0))
    return changes
