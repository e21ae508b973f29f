"""Node identity: founding and joining a cluster, the CA, and renewal of this node's certificate."""

import time

from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.cluster.audit.log import AuditLog
from swarmlet.cluster.duty import LeaderDuty
from swarmlet.cluster.identity.ca_controller import RENEW, CaController
from swarmlet.cluster.identity.catch_up import TrustBundleSync
from swarmlet.cluster.identity.join_server import JoinServer
from swarmlet.cluster.identity.renewal import CertificateRenewer
from swarmlet.cluster.pki.lifecycle import peer_certificate_warnings
from swarmlet.node.config import Config


class IdentityComponent(AgentComponent):
    """Runs the CA on voters, serves joins, and renews this node's certificate."""

    def __init__(self, config: Config, cluster: ClusterComponent, audit: AuditLog) -> None:
        self._cluster = cluster
        key = cluster.key
        trust = cluster.trust
        consensus = cluster.consensus
        network = cluster.network

        self.authority = CaController(consensus, cluster.vault, trust, cluster.clocks)
        self._renewal = CertificateRenewer(config.cluster, key, trust, consensus, network, cluster.peers.seed_addresses)
        self._catch_up = TrustBundleSync(trust, consensus, network, lambda: cluster.storage.lineage)
        network.serve(RENEW, self.authority.on_renewal)
        self.joins = JoinServer(config.cluster, key, trust, self.authority, audit, cluster.address_of)

    @override
    def loops(self) -> list[Loop]:
        return [self._catch_up.run, self._renewal.run]

    @override
    def duties(self) -> list[LeaderDuty]:
        return [self.authority.build_duty(self._cluster.membership.observed)]

    @override
    def problems(self) -> list[str]:
        cluster = self._cluster
        # Host clock: TLS on this node checks the certificates with it.
        now = time.time()
        # If this node's own certificate or clock is bad, its warnings about other nodes' certificates would mislead.
        problems = self._renewal.problems()
        if not problems:
            problems = peer_certificate_warnings(cluster.state, cluster.trust.current, cluster.node_id, now)
        return problems + cluster.trust.problems() + self._catch_up.problems()
