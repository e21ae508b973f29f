"""TLS certificates for the ingress: ACME orders, imports, and delivery to the data plane."""

import time

from typing_extensions import override

from swarmlet.agent.component import Component, Loop
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.agent.components.network import NetworkComponent
from swarmlet.agent.components.secrets import SecretsComponent
from swarmlet.agent.from_config import (
    ordering_of,
)
from swarmlet.network.certificates.core.problems import problems_of_certificates
from swarmlet.network.certificates.host import HostCertificates
from swarmlet.network.certificates.imports import CertificateFilesLoop, Imports
from swarmlet.network.certificates.key_calls import CertificateKeyCalls
from swarmlet.network.certificates.leader import CertificateKeeper
from swarmlet.network.certificates.records import AgreedRecords
from swarmlet.node.config import Config


class CertificatesComponent(Component):
    """Obtains certificates while this node leads, and hands them to the local data plane."""

    def __init__(
        self, config: Config, cluster: ClusterComponent, secrets: SecretsComponent, network: NetworkComponent
    ) -> None:
        consensus, vault, now = cluster.consensus, cluster.vault, cluster.clocks.now
        self._cluster, self._traffic = cluster, network.traffic
        self._keeper = CertificateKeeper(consensus, vault, config.cluster, ordering_of(config, vault, now), now)
        self._key_calls = CertificateKeyCalls(secrets.voter_calls, cluster.membership, vault, config.ingress.nodes)
        self._served = HostCertificates(vault, (config.name, cluster.local_member.address.host))
        if config.takes_ingress:
            network.traffic.certificates = self._served
        self.imports = Imports(AgreedRecords(consensus), vault)
        self._files = CertificateFilesLoop(
            [(pair.cert, pair.key) for pair in config.ingress.certificates], self.imports
        )

    @override
    def loops(self) -> list[Loop]:
        return [
            self._keeper.run(),
            self._files.run(),
            self._served.keep_fetching(self._key_calls.fetch, self._traffic.request_reconcile),
        ]

    @override
    def problems(self) -> list[str]:
        state = self._cluster.state
        problems = self._keeper.problems() + self._files.problems() + self._served.problems(state)
        return problems + problems_of_certificates(state, time.time())
