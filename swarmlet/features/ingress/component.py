"""TLS certificates for the ingress: ACME orders, imports, and delivery to the data plane."""

import time
from collections.abc import Callable
from functools import partial
from random import SystemRandom

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet._util.waiting import ChangeSignal
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty
from swarmlet.cluster.pki.key_cache import KeyCache
from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.ingress.certificates.acme import AcmeClient
from swarmlet.features.ingress.certificates.core.planning import AcmeOptions
from swarmlet.features.ingress.certificates.core.problems import list_certificate_problems
from swarmlet.features.ingress.certificates.dns import DnsChallengeRecords
from swarmlet.features.ingress.certificates.host import IngressCertificates
from swarmlet.features.ingress.certificates.imports import CertificateFileWatcher, CertificateImporter
from swarmlet.features.ingress.certificates.key_rpc import CertificateKeyRpc
from swarmlet.features.ingress.certificates.leader import CertificateController
from swarmlet.features.ingress.certificates.ordering import AcmeOrderManager
from swarmlet.features.ingress.certificates.records import CertificateStore, RaftCertificateStore
from swarmlet.features.secrets.component import SecretsComponent
from swarmlet.node.config import Config
from swarmlet.node.config.settings import AcmeSettings
from swarmlet.outbound.rules import OutboundRules


class CertificatesComponent(AgentComponent):
    """Obtains certificates while this node leads, and hands them to the local data plane."""

    def __init__(self, agent: AgentContext) -> None:
        cluster = agent.get(ClusterComponent)
        config = cluster.config
        secrets = agent.get(SecretsComponent)
        consensus = cluster.consensus
        vault = cluster.vault
        self._cluster = cluster
        self._serves_ingress = config.serves_ingress
        self.fetched = ChangeSignal()
        """Signalled when certificates have arrived from a voter."""
        self._controller = CertificateController(vault, config.cluster)
        self._acme = AcmeSettings()
        self._outbound = agent.outbound
        cache = KeyCache(cluster.data.path / "https-keys.cache", cluster.key)
        self._key_calls = CertificateKeyRpc(secrets.voter_calls, cluster.membership, vault, cache)
        # Host clock: each node checks the validity of the certificates that it serves, as TLS does.
        self._served = IngressCertificates(vault, (config.name, cluster.local_member.address.host), time.time)
        importer = agent.provide(CertificateImporter(RaftCertificateStore(consensus), vault))
        self._files = CertificateFileWatcher([(pair.cert, pair.key) for pair in config.ingress.certificates], importer)

    def get_feed(self) -> IngressCertificates | None:
        """Return the certificates for the data plane, or None while this node serves no ingress."""
        return self._served if self._serves_ingress else None

    @override
    def configure(self, config: Config) -> None:
        self._key_calls.ingress_nodes = config.ingress.nodes
        self._serves_ingress = config.serves_ingress
        if config.ingress.acme != self._acme:
            self._acme = config.ingress.acme
            ordering = acme_ordering_factory(config, self._outbound, self._cluster.vault, self._cluster.clocks.now)
            self._controller.set_ordering(ordering)

    @override
    def loops(self) -> list[Loop]:
        return [
            self._files.run,
            partial(self._served.run_fetch_loop, self._key_calls.fetch, self.fetched.notify),
        ]

    @override
    def duties(self) -> list[LeaderDuty]:
        return [self._controller.build_duty()]

    @override
    def problems(self) -> list[str]:
        state = self._cluster.state
        problems = self._files.problems() + self._served.problems(state)
        return problems + list_certificate_problems(state, self._cluster.clocks.now())


def acme_ordering_factory(
    config: Config, outbound: OutboundRules, vault: Vault, clock: Callable[[], float]
) -> Callable[[CertificateStore], AcmeOrderManager] | None:
    """Return a factory for the leader's ACME certificate ordering, or None if ACME is disabled."""
    acme = config.ingress.acme
    if not acme.email:
        return None

    def connect(key: EllipticCurvePrivateKey, account: str) -> AcmeClient:
        return AcmeClient(outbound, acme.directory, key, account, acme.ca_file)

    def create_manager(records: CertificateStore) -> AcmeOrderManager:
        settings = AcmeOptions(acme.directory, acme.dns_command is not None)
        dns = DnsChallengeRecords(acme.dns_command)
        return AcmeOrderManager(settings, acme.email, connect, dns, records, vault, clock, SystemRandom())

    return create_manager
