"""Networking: the data plane process and its routes, canary counts and scale-to-zero."""

from contextlib import AsyncExitStack
from functools import partial

from typing_extensions import override

import swarmlet
from swarmlet._util.supervision import Loop
from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.agent.component import AgentComponent, CounterGroups
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.agent.components.reachability import ReachabilityComponent
from swarmlet.agent.from_config import address_ranges
from swarmlet.agent.peer_authorization import PeerAuthorizer
from swarmlet.api.agent_context import AgentContext
from swarmlet.dataplane.protocol.messages import DataPlaneConfig, protocol_version
from swarmlet.features.ingress.component import CertificatesComponent
from swarmlet.features.machines.release import running_release_id
from swarmlet.features.secrets.component import SecretsComponent
from swarmlet.model.observed import USES_KEY, Address
from swarmlet.network.routing.canaries import CanaryReporter
from swarmlet.network.routing.controller import DataPlaneController
from swarmlet.network.routing.scale_to_zero import WAKE_RPC, ServiceWaker
from swarmlet.network.routing.stats_rpc import ProxyStatsRpc
from swarmlet.node.config import Config
from swarmlet.node.local_tasks import LocalTaskTable


class NetworkComponent(AgentComponent):
    """Starts this host's data plane, and keeps its routes, credentials and trusted peers current."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        config = cluster.config
        network = cluster.network
        membership = cluster.membership
        self._cluster = cluster
        self._tasks = agent.get(LocalTaskTable)
        self._certificates = agent.get(CertificatesComponent)
        self.ranges = address_ranges(config)
        self._version = protocol_version(running_release_id() or swarmlet.__version__)

        self._scale_to_zero = ServiceWaker(cluster.consensus, partial(membership.publish, USES_KEY))
        network.serve(WAKE_RPC, self._scale_to_zero.handle_wake_request)
        self._canaries = CanaryReporter(membership.publish_canary, lambda: len(membership.members()))
        self.data_plane = DataPlaneController(
            cluster.data.path,
            self._describe_data_plane(config),
            cluster.credentials,
            lambda: cluster.storage.lineage,
            agent.get(SecretsComponent).texts,
            needed=agent.get(ReachabilityComponent).data_plane_needed,
            get_certificates=self._certificates.get_feed,
            on_use=self._scale_to_zero.record_use,
            on_canary_counts=self._canaries.add_counts,
        )
        agent.provide(self.data_plane)
        agent.provide(self.data_plane.reports)
        self.calls = agent.provide(ProxyStatsRpc(self.data_plane, network))
        self._authorizer = PeerAuthorizer(
            cluster.trust, cluster.applied_trust, self.data_plane.send_authorized_peers, agent.audit
        )

    @override
    def configure(self, config: Config) -> None:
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
            partial(
                self._canaries.run, self.data_plane.poll_canaries, lambda: cluster.state, consensus.replica.changed
            ),
            self._authorizer.run,
            partial(
                self.data_plane.run,
                lambda: cluster.state,
                membership.observed,
                lambda: self._tasks.statuses,
                consensus.replica.changed,
                membership.changed,
                self._certificates.fetched,
            ),
        ]

    @override
    def problems(self) -> list[str]:
        return list(self.data_plane.problems())

    @override
    def counters(self) -> CounterGroups:
        return {"proxy": self.data_plane.reports.counters}

    def _describe_data_plane(self, config: Config) -> DataPlaneConfig:
        return DataPlaneConfig(
            self._version,
            self._cluster.node_id,
            config.proxy.listen_host,
            Address(config.address.host, config.address.port + 1),  # the data plane listens one port above the agent
            config.scheduling.agent_grace,
            self._cluster.descriptor_limit,
            config.proxy.cores,
            self.ranges.virtual,
            self.ranges.tasks,
            config.ingress.http_port if config.serves_ingress else 0,
            config.ingress.https_port if config.serves_ingress else 0,
            config.ingress.trusted_proxies,
            config.ingress.access_log,
            internal_networks=config.ingress.internal_networks,
        )

    async def prepare_for_tasks(self, *, is_current: bool) -> None:
        """Wait until containers may start. `is_current` says whether a leader has confirmed this node's state."""
        self.data_plane.mark_serving(is_caught_up=is_current)
        has_task_ips = bool(self.ranges.tasks)
        if has_task_ips:
            # No container may start before its network policy is in place.
            await self.data_plane.wait_for_firewall_rules()

    async def _follow_credentials(self) -> None:
        with subscribe_to_signals(self._cluster.trust.changed) as changed:
            while True:
                changed.clear()
                # `renew` loads the node's current certificate, and returns whether it has changed.
                if self._cluster.credentials.renew(self._cluster.trust.bundle):
                    self.data_plane.renew_certificates()
                await changed.wait()
