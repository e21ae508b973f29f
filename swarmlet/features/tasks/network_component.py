"""Networking: the data plane process and its routes, floating IPs, canary counts and scale-to-zero."""

import asyncio
from contextlib import AsyncExitStack
from functools import partial

from typing_extensions import override

import swarmlet
from swarmlet._util.supervision import Loop
from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.agent.components.reachability import ReachabilityComponent
from swarmlet.agent.peer_authorization import PeerAuthorizer
from swarmlet.api.agent_context import AgentContext
from swarmlet.dataplane.protocol.messages import DataPlaneConfig, protocol_version
from swarmlet.features.machines.release import running_release_id
from swarmlet.features.secrets.component import SecretsComponent
from swarmlet.features.tasks.component import TasksComponent
from swarmlet.model.observed import USES_KEY, Address
from swarmlet.network.floating_ips.binding import KernelFloatingIpBinding
from swarmlet.network.floating_ips.controller import NO_INGRESS, FloatingIpController, floating_ip_ineligibility_reason
from swarmlet.network.floating_ips.rpc import FloatingIpLeaseRpc, keep_voters_connected
from swarmlet.network.routing.canaries import CanaryReporter
from swarmlet.network.routing.controller import DataPlaneController
from swarmlet.network.routing.scale_to_zero import WAKE_RPC, ServiceWaker
from swarmlet.network.routing.stats_rpc import ProxyStatsRpc
from swarmlet.node.config import Config


class NetworkComponent(AgentComponent):
    """Starts this host's data plane, and keeps its routes, credentials and trusted peers current."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        tasks = agent.get(TasksComponent)
        config = cluster.config
        self._config = config
        self._cluster = cluster
        self._tasks = tasks
        network = cluster.network
        membership = cluster.membership
        consensus = cluster.consensus
        self._version = protocol_version(running_release_id() or swarmlet.__version__)
        self.data_plane = DataPlaneController(
            cluster.data.path,
            self._describe_data_plane(config),
            cluster.credentials,
            lambda: cluster.storage.lineage,
            agent.get(SecretsComponent).texts,
        )
        agent.provide(self.data_plane)
        agent.provide(self.data_plane.reports)
        agent.get(ReachabilityComponent).count_relay_processes = self.data_plane.count_processes
        self._scale_to_zero = ServiceWaker(consensus, partial(membership.publish, USES_KEY))
        network.serve(WAKE_RPC, self._scale_to_zero.handle_wake_request)
        self.data_plane.reports.on_rules_repaired = tasks.loop.request_firewall_check
        self.data_plane.reports.on_use = self._scale_to_zero.record_use
        self._canaries = CanaryReporter(
            self.data_plane.poll_canaries, membership.publish_canary, lambda: len(membership.members())
        )
        self.data_plane.reports.on_canary_counts = self._canaries.add_counts
        vip_calls = FloatingIpLeaseRpc(consensus, network)
        self._vips = [
            FloatingIpController(
                address,
                KernelFloatingIpBinding(address),
                vip_calls,
                self._floating_ip_blocker,
                tasks.facts.update_floating_ip,
            )
            for address in config.ingress.vip
        ]
        self.calls = agent.provide(ProxyStatsRpc(self.data_plane, network))
        self._authorizer = PeerAuthorizer(
            cluster.trust, network, consensus, self.data_plane.send_authorized_peers, agent.audit
        )
        tasks.evidence.call_notes = self.data_plane.reports.notes
        tasks.evidence.recent_requests = self.data_plane.reports.recent_requests
        tasks.evidence.fetch_ports = self.calls.fetch_ports
        tasks.prerequisites.append(self._prepare_for_tasks)

    @override
    def configure(self, config: Config) -> None:
        self._config = config
        self.data_plane.ingress_ports = config.ingress.ports
        self.data_plane.reconfigure(self._describe_data_plane(config))

    @override
    async def start(self, resources: AsyncExitStack) -> None:
        resources.push_async_callback(self._scale_to_zero.close)

    @override
    def loops(self) -> list[Loop]:
        cluster = self._cluster
        consensus = self._cluster.consensus
        membership = self._cluster.membership
        return [
            self._follow_credentials,
            *([partial(keep_voters_connected, consensus, cluster.network)] if self._config.ingress.vip else ()),
            partial(self._canaries.run, lambda: cluster.state, consensus.replica.changed),
            self._authorizer.run,
            *(vip.run for vip in self._vips),
            partial(
                self.data_plane.run,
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
        problems = list(self.data_plane.problems())
        for vip in self._vips:
            problems += vip.problems()
        return problems

    @override
    def counters(self) -> CounterGroups:
        return {"proxy": self.data_plane.reports.counters}

    def _describe_data_plane(self, config: Config) -> DataPlaneConfig:
        return DataPlaneConfig(
            self._version,
            self._cluster.node_id,
            config.proxy.listen_host,
            Address(config.address.host, config.address.port + 1),
            config.scheduling.agent_grace,
            self._cluster.descriptor_limit,
            config.proxy.cores,
            self._tasks.ranges.virtual,
            self._tasks.ranges.tasks,
            config.ingress.http_port if config.serves_ingress else 0,
            config.ingress.https_port if config.serves_ingress else 0,
            config.ingress.trusted_proxies,
            config.ingress.access_log,
            internal_networks=config.ingress.internal_networks,
        )

    async def _prepare_for_tasks(self, is_current: bool) -> None:
        self.data_plane.mark_serving(is_caught_up=is_current)
        if self._tasks.ranges.tasks:
            # No container may start before its network policy is in place.
            await self.data_plane.wait_for_firewall_rules()

    async def _follow_credentials(self) -> None:
        with subscribe_to_signals(self._cluster.trust.changed) as changed:
            while True:
                changed.clear()
                if self._cluster.credentials.renew(self._cluster.trust.bundle):
                    self.data_plane.renew_certificates()
                await changed.wait()

    def _floating_ip_blocker(self, address: str) -> str:
        if not self._config.serves_ingress:
            return NO_INGRESS
        cluster = self._cluster
        reason = floating_ip_ineligibility_reason(
            address, cluster.node_id, cluster.state, cluster.membership.observed()
        )
        return reason or self.data_plane.ingress_unavailable_reason()
