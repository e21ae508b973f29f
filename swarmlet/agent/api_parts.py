"""Wires the API: its TLS to the cluster's authority, and its requests to the peer network."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

from swarmlet._util.connection_budget import Account
from swarmlet._util.counting import Counters
from swarmlet.api.access.forwarding import NETWORK
from swarmlet.api.access.tls import ApiTls
from swarmlet.api.peer import Peer
from swarmlet.api.server import make_app, serve
from swarmlet.cluster.identity.api_certificates import ApiCertificates
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import Address, NodeId
from swarmlet.model.spec import WILDCARDS
from swarmlet.node.config import Config

LOCAL_NAMES = ("localhost", "127.0.0.1", "::1")


class ApiParts:
    def __init__(
        self,
        config: Config,
        consensus: Consensus,
        network: PeerNetwork,
        trust: TrustStore,
        vault: Vault,
        address_of: Callable[[NodeId], Address | None],
    ) -> None:
        self._config, self._network, self._trust, self._address_of = config, network, trust, address_of
        issuer = ApiCertificates(consensus, network, trust, vault, self._own_names, address_of)
        self.tls = ApiTls(config.api, lambda: consensus.replica.state, issuer)

    def is_worker(self) -> bool:
        return self._trust.current.role_of(self._network.node_id) is not NodeRole.VOTER

    def serve(
        self, peer: Peer, token: str | None, counters: Counters, account: Account
    ) -> AbstractAsyncContextManager[Callable[[], None]]:
        settings = self._config.api
        app = make_app(peer, token, counters, self.tls, settings.requests_per_s)
        app[NETWORK] = self._network
        return serve(app, settings.listen, settings.unix, account)

    def _own_names(self) -> list[str]:
        config = self._config
        addresses = (config.api.listen, config.address, self._address_of(self._network.node_id))
        names = {config.name, *config.api.names, *LOCAL_NAMES, *(each.host for each in addresses if each)}
        return sorted(names - WILDCARDS)
