"""What is to be asked of an authority by ACME now, and what no longer. Pure.

Rules:
- A name has a certificate of its own, so that another name's failure is not its own. Where many names of one domain
  want their first at once, they share some: authorities count certificates for each domain and week.
- What was certified together is renewed together, so that the authority knows it for a renewal.
- No name is in two orders. One that failed waits in an order of its own (`orders.failed`).
- No name is asked for that has an imported certificate, or whose wildcard is asked for and does not fail.
"""

from collections.abc import Collection, Iterator
from itertools import chain

from msgspec import Struct

from swarmlet.model.certificates import CERTIFICATES, ORDERS, Certificate, Source
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.network.certificates.core.hosts import WILDCARD, certificates_of, pattern_of, why_not_public

DAY_S = 86_400.0
RENEWED_BEFORE_S = 7 * DAY_S
"""An imported certificate counts until then: who forgets to import the next one has one by ACME in time."""
ALONE_MAX = 10
TOGETHER_MAX = 50
"""Authorities allow 100."""
ORDERS_MAX = 20
"""At once: more would gain nothing, and authorities limit them."""
KEPT_S = 30 * DAY_S
"""After its end."""


class Acme(Struct, frozen=True):
    """Which authority is asked, and how."""

    directory: str
    by_dns: bool = False
    """Whether names can be proved by DNS, which wildcards need."""


def wanted(state: ClusterState, hosts: Collection[str], acme: Acme, now: float) -> frozenset[str]:
    """The names that are to have a certificate by ACME."""
    imported = {
        name
        for each in certificates_of(state, Source.IMPORTED)
        if each.ends_at - RENEWED_BEFORE_S > now
        for name in each.names
    }
    possible = {
        each
        for each in hosts
        if not why_not_public(each, acme.by_dns) and each not in imported and pattern_of(each) not in imported
    }
    certified = {name for each in certificates_of(state, Source.ACME) if each.ends_at > now for name in each.names}
    failed = (each.value.names for each in state.tables[ORDERS].objects.values() if each.value.failures)
    failing = set(chain.from_iterable(failed))
    patterns = {each for each in possible - (failing - certified) if each.startswith(WILDCARD)}
    return frozenset(each for each in possible if each in patterns or pattern_of(each) not in patterns)


def due(state: ClusterState, names: Collection[str], acme: Acme, now: float) -> list[tuple[str, ...]]:
    """Names that are to be ordered now, those together that are to share a certificate."""
    orders = state.tables[ORDERS].objects.values()
    ordered = {name for each in orders for name in each.value.names}
    latest: dict[str, Certificate] = {}
    for each in sorted(certificates_of(state, Source.ACME), key=lambda each: each.ends_at):
        if each.directory == acme.directory:
            latest |= dict.fromkeys(each.names, each)
    new: list[str] = []
    renewed: dict[str, list[str]] = {}
    for name in sorted(set(names) - ordered):
        if name not in latest:
            new.append(name)
        elif latest[name].renew_at <= now:
            renewed.setdefault(latest[name].key, []).append(name)
    free = ORDERS_MAX - sum(1 for each in orders if each.value.wait_until <= now)
    return [*map(tuple, renewed.values()), *_grouped(new)][: max(0, free)]


def _grouped(names: list[str]) -> Iterator[tuple[str, ...]]:
    by_domain: dict[str, list[str]] = {}
    for name in names:
        by_domain.setdefault(pattern_of(name), []).append(name)
    for same in by_domain.values():
        size = TOGETHER_MAX if len(same) > ALONE_MAX else 1
        yield from (tuple(same[start : start + size]) for start in range(0, len(same), size))


def given_up(state: ClusterState, names: Collection[str], acme: Acme, now: float) -> list[Transaction]:
    """Orders for what is no longer wanted, or of another authority; and certificates that ended long ago."""
    orders = [
        each.deleted("no certificate is wanted any more")
        for each in state.tables[ORDERS].objects.values()
        if not set(each.value.names) <= set(names) or each.value.directory != acme.directory
    ]
    ended = [
        each.deleted("a certificate ended long ago")
        for each in state.tables[CERTIFICATES].objects.values()
        if each.value.source is Source.ACME and each.value.ends_at + KEPT_S < now
    ]
    return orders + ended
