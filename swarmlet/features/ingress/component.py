"""TLS certificates for the ingress: ACME orders, imports, and delivery to the data plane. Also DNS failover."""

import asyncio
import time
from functools import partial
from random import SystemRandom

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from typing_extensions import override

from swarmlet._util.packed_wheels import LIBRARIES
from swarmlet._util.supervision import Loop
from swarmlet._util.waiting import ChangeSignal
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty
from swarmlet.cluster.pki.key_cache import KeyCache
from swarmlet.features.ingress.certificates.acme import AcmeClient
from swarmlet.features.ingress.certificates.address_watch import AddressWatcher
from swarmlet.features.ingress.certificates.core.planning import AcmeOptions
from swarmlet.features.ingress.certificates.core.problems import list_certificate_problems
from swarmlet.features.ingress.certificates.dns import DnsChallengeRecords
from swarmlet.features.ingress.certificates.dns_provider import LexiconProvider
from swarmlet.features.ingress.certificates.host import IngressCertificates
from swarmlet.features.ingress.certificates.imports import CertificateFileWatcher, CertificateImporter
from swarmlet.features.ingress.certificates.key_rpc import CertificateKeyRpc
from swarmlet.features.ingress.certificates.leader import CertificateController
from swarmlet.features.ingress.certificates.ordering import AcmeOrderManager
from swarmlet.features.ingress.certificates.records import CertificateStore, RaftCertificateStore
from swarmlet.features.ingress.dns_failover.core.problems import list_dns_problems
from swarmlet.features.ingress.dns_failover.leader import build_dns_duty
from swarmlet.features.ingress.lookup import resolve_hosts
from swarmlet.features.secrets.component import SecretsComponent
from swarmlet.node.config import Config
from swarmlet.node.config.settings import AcmeSettings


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
            is_enabled = bool(self._acme.email)
            self._controller.set_ordering(partial(self._create_order_manager, self._acme) if is_enabled else None)

    @override
    def loops(self) -> list[Loop]:
        return [
            self._files.run,
            partial(self._served.run_fetch_loop, self._key_calls.fetch, self.fetched.notify),
        ]

    @override
    def duties(self) -> list[LeaderDuty]:
        return [self._controller.build_duty(), build_dns_duty(self._cluster, self._create_dns_provider)]

    @override
    def problems(self) -> list[str]:
        state = self._cluster.state
        problems = self._files.problems() + self._served.problems(state) + list_dns_problems(state)
        return problems + list_certificate_problems(state, self._cluster.clocks.now())

    def _create_order_manager(self, acme: AcmeSettings, records: CertificateStore) -> AcmeOrderManager:
        """Create the leader's manager of ACME orders."""
        cluster = self._cluster

        def connect(key: EllipticCurvePrivateKey, account: str) -> AcmeClient:
            return AcmeClient(self._outbound, acme.directory, key, account, acme.ca_file)

        options = AcmeOptions(acme.directory, acme.dns_from or "")
        dns = DnsChallengeRecords(self._create_dns_provider(options.dns_secret))
        addresses = AddressWatcher(lambda names: asyncio.to_thread(resolve_hosts, names), self._list_cluster_addresses)
        return AcmeOrderManager(
            options, acme.email, connect, dns, addresses, records, cluster.vault, cluster.clocks.now, SystemRandom()
        )

    def _create_dns_provider(self, secret: str) -> LexiconProvider:
        cluster = self._cluster
        libraries = cluster.data.path.absolute() / LIBRARIES
        return LexiconProvider(secret, lambda: cluster.state, cluster.vault, self._outbound, libraries)

    def _list_cluster_addresses(self) -> set[str]:
        """Return the known addresses of the nodes that serve the ingress, and the floating IPs."""
        addresses = set()
        for node in self._cluster.membership.observed().nodes.values():
            if node.serves_ingress:
                addresses.add(node.address.host)
                addresses.update(address.host for address in node.connectivity.other_addresses)
                addresses.update(node.facts.vips if node.facts else ())
        return addresses
