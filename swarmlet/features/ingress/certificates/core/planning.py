"""Plans which ACME orders to create and which to cancel. Pure.

- Each name gets its own certificate, so that failures are isolated. When many names of one domain need their first
  certificate at once, they share some, because CAs limit certificates per domain and week.
- Names that were certified together are renewed together, so that the CA recognizes a renewal.
- No name is in two orders. A failed name waits in an order of its own (`retries.plan_order_retry`).
- A name is not ordered if it has an imported certificate, or if its wildcard is ordered and not failing.
- With DNS challenges, previews and clones share a wildcard, so that they do not use up production's rate limit.
"""

from collections.abc import Collection, Iterator
from urllib.parse import urlsplit

from msgspec import Struct

from swarmlet.model.certificates import ACCOUNTS, CERTIFICATES, ORDERS, Certificate, CertificateSource
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.network.certificate_hosts import (
    WILDCARD,
    certificates_from_sources,
    explain_not_certifiable,
    list_stacks_by_host,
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
CLOCK_TOLERANCE_S = 600.0
LETS_ENCRYPT_DOMAIN = ".letsencrypt.org"


class AcmeOptions(Struct, frozen=True):
    """The ACME directory URL and the available challenge types."""

    directory: str
    dns_secret: str = ""
    """The name of the secret that describes the DNS provider."""

    @property
    def by_dns(self) -> bool:
        """Whether DNS-01 challenges are available, which wildcards require."""
        return bool(self.dns_secret)

    def explain_not_certifiable(self, host: str) -> str:
        """Return why this CA cannot certify the host, or an empty string."""
        # Only Let's Encrypt is known to refuse private names. Any other CA is asked, and decides for itself.
        is_lets_encrypt = (urlsplit(self.directory).hostname or "").endswith(LETS_ENCRYPT_DOMAIN)
        return explain_not_certifiable(host, self.by_dns, is_private_ca=not is_lets_encrypt)


def names_needing_acme(state: ClusterState, hosts: Collection[str], acme: AcmeOptions, now: float) -> frozenset[str]:
    """Return the names that should have an ACME certificate."""
    imported_names: set[str] = set()
    for certificate in certificates_from_sources(state, CertificateSource.IMPORTED):
        if certificate.expires_at - IMPORTED_REPLACEMENT_LEAD_S > now:
            imported_names.update(certificate.names)

    candidates = set()
    for host in hosts:
        if acme.explain_not_certifiable(host):
            continue
        if host not in imported_names and wildcard_for(host) not in imported_names:
            candidates.add(host)

    # A host needs no certificate of its own if a wildcard covers it. The exception is a wildcard whose order is failing
    # and that has no valid certificate.
    failing_names: set[str] = set()
    for order in state.tables[ORDERS].objects.values():
        if order.value.problem:
            failing_names.update(order.value.names)
    for certificate in certificates_from_sources(state, CertificateSource.ACME):
        if certificate.expires_at > now:
            failing_names.difference_update(certificate.names)
    wildcards = {host for host in candidates - failing_names if host.startswith(WILDCARD)}
    names = {host for host in candidates if host in wildcards or wildcard_for(host) not in wildcards}
    return _share_wildcards_among_copies(state, names, failing_names, acme)


def _share_wildcards_among_copies(
    state: ClusterState, names: Collection[str], failing_names: Collection[str], acme: AcmeOptions
) -> frozenset[str]:
    """Return the names with wildcards in place of the hosts of previews and clones.

    Production's hosts keep their own certificates even if such a wildcard covers them, so they never depend on a copy.
    """
    shared_names = set(names)
    for host, stacks in list_stacks_by_host(state).items():
        wildcard = wildcard_for(host)
        if host in names and all(map(state.is_copy, stacks)) and not acme.explain_not_certifiable(wildcard):
            if wildcard not in failing_names:
                shared_names.remove(host)
            shared_names.add(wildcard)
    return frozenset(shared_names)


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
        if name.startswith(WILDCARD):
            yield (name,)  # Let's Encrypt rejects an order with both a wildcard and a name that it covers
        else:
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
        # After the clock has been set back, the order's waits would last for as long as the clock was wrong.
        has_failed_in_future = order.value.failed_at > now + CLOCK_TOLERANCE_S
        if not are_names_needed or order.value.directory != acme.directory or has_failed_in_future:
            changes.append(order.build_delete("certificate no longer needed"))

    for stored in state.tables[CERTIFICATES].objects.values():
        certificate = stored.value
        if certificate.source is CertificateSource.ACME and certificate.expires_at + EXPIRED_RETENTION_S < now:
            changes.append(stored.build_delete("remove an expired certificate"))

    for account in state.tables[ACCOUNTS].objects.values():
        if account.value.problem and account.value.directory != acme.directory:
            changes.append(account.build_update("the CA is no longer used", problem="", problem_since=0.0))
    return changes
