"""The parts of an agent that carry traffic, wired together: the traffic process, names, relays, virtual IPs."""

from collections.abc import Coroutine
from functools import partial
from typing import Any

import swarmlet
from swarmlet.agent.node_parts import NodeParts
from swarmlet.agent.peer_calls import TrafficCalls
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.peer_tls import PeerContexts
from swarmlet.cluster.raft.storage import RaftStorage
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


class TrafficParts:
    def __init__(
        self,
        config: Config,
        node: NodeParts,
        credentials: PeerContexts,
        key: NodeKey,
        storage: RaftStorage,
        descriptors: int,
    ) -> None:
        self._config, self._node = config, node
        network, membership, consensus = node.network, node.membership, node.consensus
        relays = Address(config.address.host, config.address.port + 1)
        self.traffic = DataPlaneController(
            node.data.path,
            Setup(
                version_of(swarmlet.__version__),
                node.node_id,
                config.proxy.listen_address,
                relays,
                config.scheduling.agent_grace,
                descriptors,
                config.proxy.cores,
                node.ranges.virtual,
                node.ranges.tasks,
                config.proxy.direct,
                config.proxy.unencrypted_networks,
                config.ingress.http_port if config.takes_ingress else 0,
                config.ingress.https_port if config.takes_ingress else 0,
                config.ingress.trusted_proxies,
                config.ingress.access_log,
                has_envoy=config.ingress.engine == "envoy",
            ),
            credentials,
            lambda: storage.lineage,
        )
        self.traffic.ingress_ports = config.ingress.ports
        if config.proxy.direct and node.ranges.tasks:
            self.traffic.roster = partial(roster_of, node.ranges.tasks, key)
        self.sleepers = Sleepers(consensus, partial(membership.publish, USES_KEY))
        network.on_call(WAKE, self.sleepers.on_wake)
        self.traffic.reports.on_rules_repaired = node.loop.check_network
        self.traffic.reports.on_use = self.sleepers.used
        self.canaries = CanaryReporter(
            self.traffic.poll_canaries, membership.publish_canary, lambda: len(membership.members())
        )
        self.traffic.reports.on_canary_counts = self.canaries.add
        vip_calls = VipCalls(consensus, network)
        self.vips = [
            VipKeeper(address, KernelBinding(address), vip_calls, self._why_no_vip, node.facts.take_vip)
            for address in (config.ingress.vip if config.takes_ingress else ())
        ]
        self.calls = TrafficCalls(node.node_id, self.traffic, network)

    def loops(self) -> list[Coroutine[Any, Any, None]]:
        node, consensus, membership = self._node, self._node.consensus, self._node.membership
        return [
            *(vip.run() for vip in self.vips),
            *([keep_voters_connected(consensus, node.network)] if self._config.ingress.vip else ()),
            self.canaries.run(lambda: consensus.replica.state, consensus.replica.changed),
            self.traffic.run(
                lambda: consensus.replica.state,
                membership.observed,
                node.loop.statuses,
                consensus.replica.changed,
                membership.changed,
            ),
        ]

    def problems(self) -> list[str]:
        of_vips = [problem for vip in self.vips for problem in vip.problems()]
        return [*self.traffic.problems(), *of_vips]

    def _why_no_vip(self, address: str) -> str:
        state, observed = self._node.consensus.replica.state, self._node.membership.observed()
        return why_ineligible(address, self._node.node_id, state, observed) or self.traffic.why_no_ingress()
