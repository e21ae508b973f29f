"""Networking: the data plane process and its routes, floating IPs, canary counts and scale-to-zero."""

import asyncio
from contextlib import AsyncExitStack
from functools import partial

from typing_extensions import override

import swarmlet
from swarmlet._util.waiting import listening
from swarmlet.agent.component import Component, CounterGroups, Loop
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.agent.components.tasks import TasksComponent
from swarmlet.agent.peer_calls import TrafficCalls
from swarmlet.agent.peer_rights import PeerRights
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.model.observed import USES_KEY, Address
from swarmlet.network.floating_ips.binding import KernelBinding
from swarmlet.network.floating_ips.calls import VipCalls, keep_voters_connected
from swarmlet.network.floating_ips.keeper import VipKeeper, why_ineligible
from swarmlet.network.links.offers import roster_of
from swarmlet.network.protocol.messages import Setup, version_of
from swarmlet.network.routing.canaries import CanaryReporter
from swarmlet.network.routing.controller import DataPlaneController
from swarmlet.network.routing.sleepers import WAKE, Sleepers
from swarmlet.node.config import Config


class NetworkComponent(Component):
    """Starts this host's data plane, and keeps its routes, credentials and trusted peers current."""

    def __init__(self, config: Config, cluster: ClusterComponent, tasks: TasksComponent, audit: AuditLog) -> None:
        self._config, self._cluster, self._tasks = config, cluster, tasks
        network, membership, consensus = cluster.network, cluster.membership, cluster.consensus
        relays = Address(config.address.host, config.address.port + 1)
        self.traffic = DataPlaneController(
            cluster.data.path,
            Setup(
                version_of(swarmlet.__version__),
                cluster.node_id,
                config.proxy.listen_address,
                relays,
                config.scheduling.agent_grace,
                cluster.descriptor_limit,
                config.proxy.cores,
                tasks.ranges.virtual,
                tasks.ranges.tasks,
                config.proxy.direct,
                config.proxy.unencrypted_networks,
                config.ingress.http_port if config.takes_ingress else 0,
                config.ingress.https_port if config.takes_ingress else 0,
                config.ingress.trusted_proxies,
                config.ingress.access_log,
                has_envoy=config.ingress.engine == "envoy",
            ),
            cluster.credentials,
            lambda: cluster.storage.lineage,
        )
        self.traffic.ingress_ports = config.ingress.ports
        if config.proxy.direct and tasks.ranges.tasks:
            self.traffic.roster = partial(roster_of, tasks.ranges.tasks, cluster.key)
        self._sleepers = Sleepers(consensus, partial(membership.publish, USES_KEY))
        network.on_call(WAKE, self._sleepers.on_wake)
        self.traffic.reports.on_rules_repaired = tasks.loop.check_network
        self.traffic.reports.on_use = self._sleepers.used
        self._canaries = CanaryReporter(
            self.traffic.poll_canaries, membership.publish_canary, lambda: len(membership.members())
        )
        self.traffic.reports.on_canary_counts = self._canaries.add
        vip_calls = VipCalls(consensus, network)
        self._vips = [
            VipKeeper(address, KernelBinding(address), vip_calls, self._why_no_vip, tasks.facts.take_vip)
            for address in (config.ingress.vip if config.takes_ingress else ())
        ]
        self.calls = TrafficCalls(cluster.node_id, self.traffic, network)
        self._rights = PeerRights(cluster.trust, network, consensus, self.traffic.send_gate, audit)
        tasks.evidence.call_notes = self.traffic.reports.notes
        tasks.prerequisites.append(self._prepare_for_tasks)

    @override
    async def start(self, resources: AsyncExitStack) -> None:
        resources.push_async_callback(self._sleepers.close)

    @override
    def loops(self) -> list[Loop]:
        cluster, consensus, membership = self._cluster, self._cluster.consensus, self._cluster.membership
        return [
            self._rights.run(),
            self._follow_credentials(),
            *(vip.run() for vip in self._vips),
            *([keep_voters_connected(consensus, cluster.network)] if self._config.ingress.vip else ()),
            self._canaries.run(lambda: cluster.state, consensus.replica.changed),
            self.traffic.run(
                lambda: cluster.state,
                membership.observed,
                self._tasks.loop.statuses,
                consensus.replica.changed,
                membership.changed,
            ),
        ]

    @override
    async def stop(self) -> None:
        await asyncio.gather(*(vip.stop() for vip in self._vips))

    @override
    def problems(self) -> list[str]:
        return [*self.traffic.problems(), *(problem for vip in self._vips for problem in vip.problems())]

    @override
    def counters(self) -> CounterGroups:
        return {"proxy": self.traffic.reports.counters}

    async def _prepare_for_tasks(self) -> None:
        self.traffic.mark_caught_up()
        if self._tasks.ranges.tasks:
            await self.traffic.wait_for_firewall_rules()  # no container may start before its network policy is in place

    async def _follow_credentials(self) -> None:
        with listening(self._cluster.trust.changed) as changed:
            while True:
                changed.clear()
                if self._cluster.credentials.renew(self._cluster.trust.bundle):
                    self.traffic.renew_certificates()
                await changed.wait()

    def _why_no_vip(self, address: str) -> str:
        cluster = self._cluster
        reason = why_ineligible(address, cluster.node_id, cluster.state, cluster.membership.observed())
        return reason or self.traffic.why_no_ingress()
