"""Derives certificate problems to show to users from the stored state. Pure."""

from collections.abc import Iterator

from swarmlet.features.ingress.certificates.core.planning import DAY_S
from swarmlet.model.certificates import ACCOUNTS, ORDERS, AcmeAccount, CertificateOrder, CertificateSource
from swarmlet.model.quantities import format_time
from swarmlet.model.state import ClusterState
from swarmlet.network.certificate_hosts import list_ingress_hosts, select_certificates

EXPIRY_WARNING_S = 14 * DAY_S
"""How long before an imported certificate expires users are warned, if nothing will replace it."""
SHOWN_MAX = 10


def list_certificate_problems(state: ClusterState, now: float) -> list[str]:
    """Return messages about unreachable CAs, failed orders and expiring imported certificates."""
    messages = [*_ca_problems(state), *_order_problems(state, now), *_expiry_problems(state, now)]
    omitted_count = len(messages) - SHOWN_MAX
    if omitted_count <= 0:
        return messages
    return [*messages[:SHOWN_MAX], f"{omitted_count} more problems with certificates"]


def _ca_problems(state: ClusterState) -> Iterator[str]:
    for stored in state.tables[ACCOUNTS].objects.values():
        account: AcmeAccount = stored.value
        if account.problem:
            since = f"has been unavailable since {format_time(account.problem_since, 'day')} ({account.problem})"
            yield f"certificates can't be issued or renewed: {account.directory} {since}"


def _order_problems(state: ClusterState, now: float) -> Iterator[str]:
    by_host = select_certificates(state, (), now)
    for stored in state.tables[ORDERS].objects.values():
        order: CertificateOrder = stored.value
        if order.problem:
            certificate = by_host.get(order.name)
            if certificate and certificate.expires_at > now:
                validity = f"is valid until {format_time(certificate.expires_at, 'day')}"
            else:
                validity = "is not trusted"
            names = ", ".join(order.names)
            hint = "`swarmlet network cert renew` retries immediately"
            yield f"{names}: no new certificate ({order.problem}); the current one {validity}; {hint}"


def _expiry_problems(state: ClusterState, now: float) -> Iterator[str]:
    hosts = list_ingress_hosts(state)
    for host, certificate in select_certificates(state, hosts, now).items():
        if (
            host in hosts
            and certificate.source is CertificateSource.IMPORTED
            and certificate.expires_at < now + EXPIRY_WARNING_S
        ):
            verb = "expires" if certificate.expires_at > now else "expired"
            yield (
                f"{host}: the imported certificate {verb} on {format_time(certificate.expires_at, 'day')}: "
                "import a new one"
            )
