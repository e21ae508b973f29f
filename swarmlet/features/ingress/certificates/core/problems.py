"""Derives certificate problems to show to users from the stored state. Pure."""

from collections.abc import Iterator

from swarmlet.features.ingress.certificates.core.planning import DAY_S
from swarmlet.model.certificates import ACCOUNTS, ORDERS, AcmeAccount, Certificate, CertificateOrder, CertificateSource
from swarmlet.model.quantities import format_time
from swarmlet.model.state import ClusterState
from swarmlet.network.certificate_hosts import ANY_HOST_NAME, list_ingress_hosts, select_certificates, wildcard_for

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


def find_missing_certificates(state: ClusterState, now: float) -> dict[str, str]:
    """Return the cause for each routed host that has no certificate because its order or the CA is failing."""
    causes: dict[str, str] = {}
    for stored in state.tables[ORDERS].objects.values():
        order: CertificateOrder = stored.value
        account = state.tables[ACCOUNTS].objects.get(order.directory)
        if account is not None and account.value.problem:
            causes |= dict.fromkeys(order.names, f"{order.directory} is unavailable ({account.value.problem})")
        elif order.problem:
            causes |= dict.fromkeys(order.names, order.problem)
    if not causes:
        return {}

    hosts = list_ingress_hosts(state)
    missing_causes = {}
    for host in sorted(hosts - select_certificates(state, hosts, now).keys()):
        if cause := causes.get(host) or causes.get(wildcard_for(host)):
            missing_causes[host] = cause
    return missing_causes


def is_in_use(state: ClusterState, certificate: Certificate, now: float) -> bool:
    """Return whether a certificate is still wanted. An ACME certificate outlives its routes, as those of a preview."""
    if certificate.source is not CertificateSource.ACME:
        return True
    hosts = list_ingress_hosts(state)
    by_host = select_certificates(state, hosts, now)
    return ANY_HOST_NAME in hosts or any(by_host.get(host) is certificate for host in hosts)


def _ca_problems(state: ClusterState) -> Iterator[str]:
    for stored in state.tables[ACCOUNTS].objects.values():
        account: AcmeAccount = stored.value
        if account.problem:
            since = f"has been unavailable since {format_time(account.problem_since, 'day')} ({account.problem})"
            yield f"certificates can't be issued or renewed: {account.directory} {since}"


def _order_problems(state: ClusterState, now: float) -> Iterator[str]:
    failing_orders: list[CertificateOrder] = []
    for stored in state.tables[ORDERS].objects.values():
        if stored.value.problem:
            failing_orders.append(stored.value)
    if not failing_orders:
        return

    hosts = list_ingress_hosts(state)
    by_host = select_certificates(state, hosts, now)
    for order in failing_orders:
        certificate = by_host.get(order.name)
        if certificate and certificate.expires_at > now:
            effect = f"the current one is valid until {format_time(certificate.expires_at, 'day')}"
        elif hosts.isdisjoint(order.names):
            effect = "previews and clones get their own certificates instead"
        else:
            effect = "the current one is not trusted"
        names = ", ".join(order.names)
        hint = "`swarmlet network cert renew` retries it"
        yield f"{names}: no new certificate ({order.problem}); {effect}; {hint}"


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
