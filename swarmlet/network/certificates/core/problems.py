"""Derives certificate problems to show to users from the stored state. Pure."""

from collections.abc import Iterator
from datetime import UTC, datetime

from swarmlet.model.certificates import ACCOUNTS, ORDERS, AcmeAccount, CertificateOrder, Source
from swarmlet.model.state import ClusterState
from swarmlet.network.certificates.core.hosts import hosts_of, served
from swarmlet.network.certificates.core.wishes import DAY_S

TOLD_BEFORE_S = 14 * DAY_S
"""How long before an imported certificate expires users are warned, if nothing will replace it."""
SHOWN_MAX = 10


def problems_of_certificates(state: ClusterState, now: float) -> list[str]:
    """Return messages about unreachable CAs, failed orders and expiring imported certificates."""
    messages = [*_of_authorities(state), *_of_orders(state, now), *_ending(state, now)]
    more = len(messages) - SHOWN_MAX
    return [*messages[:SHOWN_MAX], f"{more} more problems with certificates"] if more > 0 else messages


def _of_authorities(state: ClusterState) -> Iterator[str]:
    for stored in state.tables[ACCOUNTS].objects.values():
        account: AcmeAccount = stored.value
        if account.problem:
            since = f"can't be asked since {day(account.problem_since)} ({account.problem})"
            yield f"no certificate is got or renewed: {account.directory} {since}"


def _of_orders(state: ClusterState, now: float) -> Iterator[str]:
    by_host = served(state, (), now)
    for stored in state.tables[ORDERS].objects.values():
        order: CertificateOrder = stored.value
        if order.problem:
            present = by_host.get(order.name)
            until = f"is valid until {day(present.ends_at)}" if present and present.ends_at > now else "is not trusted"
            again = "`swarmlet network cert renew` tries again at once"
            yield f"{', '.join(order.names)}: no new certificate ({order.problem}); the present one {until}; {again}"


def _ending(state: ClusterState, now: float) -> Iterator[str]:
    hosts = hosts_of(state)
    for host, certificate in served(state, hosts, now).items():
        if host in hosts and certificate.source is Source.IMPORTED and certificate.ends_at < now + TOLD_BEFORE_S:
            verb = "ends" if certificate.ends_at > now else "ended"
            yield f"{host}: the imported certificate {verb} on {day(certificate.ends_at)}: import the next one"


def day(at: float) -> str:
    """Format a Unix time as an ISO date in UTC."""
    return datetime.fromtimestamp(at, UTC).date().isoformat()
