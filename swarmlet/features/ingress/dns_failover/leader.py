"""The leader's duty that keeps address records on the healthy ingress nodes.

One call to the provider runs at a time, in the background, so that a slow provider does not interrupt the health's
timers. A majority of voters confirms the leader before each batch of changes, and the end of the term kills the call.
"""

import time
from collections.abc import Callable, Sequence

import structlog

from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.service_views import port_closed_reason
from swarmlet.cluster.duty import INTERRUPTED, LeaderDuty, StepResult, Term
from swarmlet.features.ingress.certificates.dns import DnsChallengeFailed
from swarmlet.features.ingress.certificates.dns_provider import LexiconProvider
from swarmlet.features.ingress.dns_failover.core.follower import NAMES_MAX, Decision, Demand, DomainFollower
from swarmlet.features.ingress.dns_failover.core.health import Addresses, AddressHealth
from swarmlet.model.dns_names import DNS_HOSTS_SETTING, DNS_NAMES, DnsName, find_domain
from swarmlet.model.objects import NodeStatus
from swarmlet.model.observed import ObservedState
from swarmlet.model.settings import SETTINGS
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, build_write, merge_all
from swarmlet.node.config.settings import IngressSettings

INTERVAL_S = 1.0
WRITES_MAX = 100
log = structlog.get_logger()


def build_dns_duty(cluster: ClusterComponent, create_provider: Callable[[str], LexiconProvider]) -> LeaderDuty:
    """Return the duty. `create_provider` takes the name of the provider's secret."""
    return LeaderDuty(
        name="dns_records",
        purpose="keep DNS records on the healthy nodes",
        begin=lambda term: _RecordKeeper(term, cluster, create_provider).step,
        has_work=lambda state: DNS_HOSTS_SETTING in state.tables[SETTINGS].objects or state.tables[DNS_NAMES].objects,
        pause_s=INTERVAL_S / 4,
        interval_s=INTERVAL_S,
    )


def observe_addresses(
    health: AddressHealth, state: ClusterState, observed: ObservedState, ingress: IngressSettings, now: float
) -> Addresses:
    """Judge the ingress nodes' addresses. A node's status is the majority's verdict, and not this node's own view."""
    is_healthy: dict[str, bool] = {}
    floating = set(ingress.vip)
    is_complete = True
    for node in (stored.value for stored in state.nodes.values()):
        gossip = observed.nodes.get(node.id)
        is_up = node.status is NodeStatus.UP
        if is_up and (gossip is None or gossip.facts is None):
            is_complete = False
        if gossip is None or gossip.connectivity.is_outbound_only or (ingress.nodes and node.name not in ingress.nodes):
            continue
        floating.update(gossip.facts.configured_vips if gossip.facts else ())
        is_leaving = node.drain is not None or node.reboot_step.refuses_tasks
        has_ports = gossip.facts is not None and not any(port_closed_reason(gossip, port) for port in ingress.ports)
        # A node's other private addresses may be those of a bridge or a VPN, which clients cannot reach.
        for address in (gossip.address.host, *gossip.public_addresses):
            # A replacement may have taken over the address of a node that is down.
            is_healthy[address] = is_healthy.get(address, False) or (is_up and has_ports and not is_leaving)
    return health.observe(is_healthy, frozenset(floating), is_complete, now)


def collect_demand(state: ClusterState, domain: str, patterns: Sequence[str]) -> Demand:
    """Return the routes' hosts and the stored names that belong to a domain."""
    hosts: set[str] = set()
    preview_hosts: set[str] = set()
    for service in (stored.value for stored in state.services.values()):
        for route, _policy in service.spec.served_routes:
            if find_domain(route.host, patterns) == domain:
                (preview_hosts if service.stack in state.clones else hosts).add(route.host)
    names = state.tables[DNS_NAMES].objects
    stored_names = {name: stored.value for name, stored in names.items() if find_domain(name, patterns) == domain}
    return Demand(patterns, hosts, preview_hosts, stored_names)


class _RecordKeeper:
    """The duty's state in one term."""

    def __init__(
        self, term: Term, cluster: ClusterComponent, create_provider: Callable[[str], LexiconProvider]
    ) -> None:
        self._term = term
        self._cluster = cluster
        self._create_provider = create_provider
        self._health = AddressHealth(time.monotonic())
        self._followers: dict[str, DomainFollower] = {}
        self._is_calling = False

    async def step(self) -> StepResult:
        state = self._term.state
        now = time.monotonic()
        ingress = self._cluster.settings.current.ingress
        addresses = observe_addresses(self._health, state, self._cluster.membership.observed(), ingress, now)
        domains = sorted({pattern.removeprefix("*.") for pattern in ingress.dns_hosts})
        self._followers = {domain: self._followers.get(domain) or DomainFollower(domain) for domain in domains}

        names: dict[str, DnsName] = {}
        calls = []
        problems = []
        for domain, follower in self._followers.items():
            demand = collect_demand(state, domain, ingress.dns_hosts)
            if not (demand.hosts or demand.preview_hosts or demand.stored):
                continue
            decision = follower.decide(demand, addresses, now, self._term.now())
            names.update(decision.names)
            if decision.changes or decision.should_list:
                calls.append((follower, decision))
            if decision.skipped_count:
                problems.append(f"only {NAMES_MAX} names in {domain} follow the nodes: create a wildcard record")

        if calls and not self._is_calling:
            self._is_calling = True
            # Changes go first, since their listing expires.
            follower, decision = min(calls, key=lambda call: not call[1].changes)
            self._term.spawn(self._call(self._create_provider(ingress.acme.dns_from or ""), follower, decision))
        return StepResult(_build_writes(state, names), problems=problems)

    async def _call(self, provider: LexiconProvider, follower: DomainFollower, decision: Decision) -> None:
        """List a domain's records or change them, and report the outcome to its follower."""
        try:
            if decision.changes and follower.zone:
                await self._cluster.consensus.read_barrier()
                self._term.require_current()
                apex = follower.zone.apex
                follower.record_sending(decision.changes, time.monotonic())
                await provider.change_addresses(apex, decision.changes)
                log.info("dns_records_changed", changes=str(decision.changes))
            else:
                follower.record_listing(await provider.list_zone(follower.domain), time.monotonic())
        except DnsChallengeFailed as error:
            log.warning("dns_records_failed", domain=follower.domain, error=str(error))
            follower.record_failure(str(error), time.monotonic())
        except INTERRUPTED as error:
            log.info("dns_records_interrupted", error=str(error))
        finally:
            self._is_calling = False


def _build_writes(state: ClusterState, names: dict[str, DnsName]) -> list[Transaction]:
    """Return the transaction that makes the stored names equal to `names`, unless they are."""
    table = state.tables[DNS_NAMES].objects
    writes = [stored.build_delete() for name, stored in table.items() if name not in names]
    for name, value in names.items():
        stored = table.get(name)
        if stored is None or stored.value != value:
            writes.append(build_write(value, stored))
    return [merge_all(writes[:WRITES_MAX], "the DNS records have changed")] if writes else []
