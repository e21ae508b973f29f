"""Decides what to store about the names of one domain, and when to call the provider.

- Changes are sent only from a fresh listing, and only once their addresses are stored as the cluster's.
- The zone is listed again after each batch, because some providers report success for a change that they refuse.
- A name that has lost its route keeps following the nodes until somebody deletes its records.
"""

from collections.abc import Collection, Mapping, Sequence
from math import inf

from msgspec import Struct

from swarmlet._util.backoff import Backoff
from swarmlet.features.ingress.dns_failover.core.health import Addresses
from swarmlet.features.ingress.dns_failover.core.planning import NamePlan, plan_name
from swarmlet.features.ingress.dns_zone import Change, Zone
from swarmlet.model.dns_names import DnsName, find_domain

NAMES_MAX = 100
CHANGES_MAX = 20
"""The size of a batch. The next one is planned with newer health."""
LISTING_FRESH_S = 5.0
RELIST_S = 300.0
RELIST_AFTER_PROBLEM_S = 60.0
RETRY = Backoff(initial_s=5.0, max_s=60.0)


class Demand(Struct, frozen=True):
    """The cluster's state, as far as it concerns one domain."""

    patterns: Sequence[str]
    """The setting `ingress.dns_hosts`."""
    hosts: Collection[str]
    preview_hosts: Collection[str]
    """They come and go, so they get no records. A wildcard that covers them is followed."""
    stored: Mapping[str, DnsName]


class Decision(Struct, frozen=True):
    """The names to store, and the call to make now, if any."""

    names: Mapping[str, DnsName]
    should_list: bool = False
    changes: Sequence[Change] = ()
    skipped_count: int = 0
    """The number of names beyond `NAMES_MAX`."""


class DomainFollower:
    """One leader's knowledge of a domain's records. `now` is monotonic time, and `unix_now` is Unix time."""

    def __init__(self, domain: str) -> None:
        self.domain = domain
        self.zone: Zone | None = None
        """None while the records are unknown."""
        self._listed_at = -inf
        self._sent: Sequence[Change] = ()
        """The changes that the next listing should show."""
        self._error = ""
        self._failure_count = 0
        self._paused_until = -inf

    def decide(self, demand: Demand, addresses: Addresses, now: float, unix_now: float) -> Decision:
        """Return the next step. Report the outcome of a call before making another."""
        may_call = now >= self._paused_until
        if self.zone is None:
            return Decision(self._mark_with_error(demand), should_list=may_call)

        wanted_names = self._select_names(self.zone, demand)
        names = {}
        changes: list[Change] = []
        for name in wanted_names[:NAMES_MAX]:
            before = demand.stored.get(name) or DnsName(name=name)
            plan = plan_name(name, self.zone, before.addresses, addresses)
            names[name] = self._build_name(before, plan, unix_now)
            changes += plan.changes
        changes.sort(key=lambda change: not change.is_removal)  # visitors wait for a removal

        if changes:
            age_max_s = LISTING_FRESH_S
        else:
            age_max_s = RELIST_AFTER_PROBLEM_S if any(name.problem for name in names.values()) else RELIST_S
        is_outdated = now - self._listed_at > age_max_s
        may_send = may_call and not is_outdated and names == demand.stored
        return Decision(
            names,
            should_list=may_call and is_outdated,
            changes=changes[:CHANGES_MAX] if may_send else (),
            skipped_count=len(wanted_names) - len(names),
        )

    def record_listing(self, zone: Zone, now: float) -> None:
        """Accept the provider's records, and check that they show the changes that were sent."""
        self.zone = zone
        self._listed_at = now
        if any((change.address in zone.list_addresses(change.name)) == change.is_removal for change in self._sent):
            self._error = self._error or "the provider has not made a change: check that the credentials allow it"
            self._failure_count = max(self._failure_count, 1)
        else:
            self._error = ""
            self._failure_count = 0
        self._sent = ()

    def record_sending(self, changes: Sequence[Change], now: float) -> None:
        """Note that changes were sent, whatever the outcome."""
        self.zone = None
        self._sent = changes
        if self._failure_count:  # a provider that ignores changes raises no error
            self.record_failure(self._error, now)

    def record_failure(self, error: str, now: float) -> None:
        """Note that a call has failed, and pause."""
        self.zone = None
        self._error = error
        self._failure_count += 1
        self._paused_until = now + RETRY.delay_s(self._failure_count)

    def _select_names(self, zone: Zone, demand: Demand) -> list[str]:
        """Return the names to follow. Those that have records come first, so that new hosts cannot displace them."""
        names = set(demand.hosts)
        for name, stored in demand.stored.items():
            if zone.list_addresses(name).intersection(stored.addresses):
                names.add(name)
        for host in (*demand.hosts, *demand.preview_hosts):
            wildcard = zone.find_wildcard(host)
            if find_domain(wildcard, demand.patterns) == self.domain:
                names.add(wildcard)
        followed = {name for name, stored in demand.stored.items() if stored.addresses}
        return sorted(names, key=lambda name: (name not in followed, not name.startswith("*"), name))

    def _build_name(self, before: DnsName, plan: NamePlan, unix_now: float) -> DnsName:
        has_shrunk = bool(set(before.addresses).difference(plan.owned))
        return DnsName(
            name=before.name,
            addresses=tuple(sorted(plan.owned)),
            removed_at=unix_now if has_shrunk else before.removed_at,
            note=plan.note,
            problem=self._error or plan.problem,
        )

    def _mark_with_error(self, demand: Demand) -> Mapping[str, DnsName]:
        """Return the stored names and the hosts with the provider's error, or the stored names if there is none."""
        if not self._error:
            return demand.stored
        names = [*demand.stored, *sorted({*demand.hosts, *demand.preview_hosts} - demand.stored.keys())]
        before = [demand.stored.get(name) or DnsName(name=name) for name in names[:NAMES_MAX]]
        return {name.name: name.model_copy(update={"problem": self._error}) for name in before}
