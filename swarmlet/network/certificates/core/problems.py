"""What people should know of certificates, from what is on record. Pure."""

from collections.abc import Iterator
from datetime import UTC, datetime

from swarmlet.model.certificates import ACCOUNTS, ORDERS, AcmeAccount, CertificateOrder, Source
from swarmlet.model.state import ClusterState
from swarmlet.network.certificates.core.hosts import hosts_of, served
from swarmlet.network.certificates.core.wishes import DAY_S

TOLD_BEFORE_S = 14 * DAY_S
"""The end of an imported certificate that nothing will take the place of."""
SHOWN_MAX = 10


def problems_of_certificates(state: ClusterState, now: float) -> list[str]:
    told = [*_of_authorities(state), *_of_orders(state, now), *_ending(state, now)]
    more = len(told) - SHOWN_MAX
    return [*told[:SHOWN_MAX], f"{more} more problems with certificates"] if more > 0 else told


def _of_authorities(state: ClusterState) -> Iterator[str]:
    for each in state.tables[ACCOUNTS].objects.values():
        account: AcmeAccount = each.value
        if account.problem:
            since = f"can't be asked since {day(account.problem_since)} ({account.problem})"
            yield f"no certificate is got or renewed: {account.directory} {since}"


def _of_orders(state: ClusterState, now: float) -> Iterator[str]:
    by_host = served(state, (), now)
    for each in state.tables[ORDERS].objects.values():
        order: CertificateOrder = each.value
        if order.problem:
            present = by_host.get(order.name)
            until = f"is valid until {day(present.ends_at)}" if present and present.ends_at > now else "is not trusted"
            again = "`swarmlet network cert renew` tries again at once"
            yield f"{', '.join(order.names)}: no new certificate ({order.problem}); the present one {until}; {again}"


def _ending(state: ClusterState, now: float) -> Iterator[str]:
    hosts = hosts_of(state)
    for host, each in served(state, hosts, now).items():
        if host in hosts and each.source is Source.IMPORTED and each.ends_at < now + TOLD_BEFORE_S:
            verb = "ends" if each.ends_at > now else "ended"
            yield f"{host}: the imported certificate {verb} on {day(each.ends_at)}: import the next one"


def day(at: float) -> str:
    """Of a wall time, in UTC, for people."""
    return datetime.fromtimestamp(at, UTC).date().isoformat()
