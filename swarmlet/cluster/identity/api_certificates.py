"""TLS server certificates for the API, issued by the cluster CA.

A voter signs its own certificate for all its names. A worker requests one from a voter and cannot choose the names: it
gets the source address of its peer connection, unless another node has that address. A compromised worker therefore
cannot impersonate another host to collect client tokens.
"""

import time
from collections.abc import Callable, Sequence

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from msgspec import Struct

from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.authority import ClusterCa
from swarmlet.cluster.pki.node_key import CURVE
from swarmlet.cluster.pki.roots import CaOperationRefused, load_signing_ca
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.transport import PeerNetwork, Rpc, TrustLevel
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import Address, NodeId


class CertificateRequest(Struct, frozen=True):
    """A worker's request for a certificate. The response is the root and the chain."""

    point: bytes
    """The worker's public key, as an elliptic curve point in X9.62 encoding."""


# Any member may call this RPC, because the certificate that it gets is valid only for the caller's own address.
API_CERTIFICATE = Rpc("api.certificate", CertificateRequest, tuple[str, str], TrustLevel.MEMBER, timeout_s=2.0)


class ApiCertificates:
    """Obtains this node's API server certificate and issues certificates to workers."""

    def __init__(
        self,
        consensus: Consensus,
        network: PeerNetwork,
        trust: TrustStore,
        vault: Vault,
        own_names: Callable[[], Sequence[str]],
        address_of: Callable[[NodeId], Address | None],
    ) -> None:
        self._consensus = consensus
        self._network = network
        self._trust = trust
        self._vault = vault
        self._own_names = own_names
        self._address_of = address_of
        network.serve(API_CERTIFICATE, self._on_certificate_request)

    @property
    def root(self) -> str:
        """The signing root certificate in PEM, or an empty string if the cluster has no CA."""
        roots = self._trust.roots  # the signing root comes first
        return roots[0] if roots else ""

    def load_ca(self) -> ClusterCa:
        """Return the signing CA. Raises `CaOperationRefused`, or `SecretUndecryptable` on a worker."""
        return load_signing_ca(self._consensus.replica.state, self._vault)

    async def obtain(self, key: ec.EllipticCurvePublicKey) -> tuple[str, str]:
        """Get an API certificate for a public key, and return (root, chain). Raises `SwarmletError`."""
        consensus = self._consensus
        if self._trust.current.role_of(consensus.node_id) is NodeRole.VOTER:
            await consensus.catch_up_after_restart()
            return self._sign(key, self._own_names())

        # A worker has no CA key, so it asks the voters. The sort puts the leader first.
        request = CertificateRequest(key.public_bytes(Encoding.X962, PublicFormat.CompressedPoint))
        voters = sorted(consensus.raft.membership.voters, key=lambda node: node != consensus.leader_id)
        return await self._network.call_any(voters, API_CERTIFICATE, request)

    async def _on_certificate_request(self, worker: NodeId, request: CertificateRequest) -> tuple[str, str]:
        """Issue an API certificate to a worker, and return (root, chain). Raises `CaOperationRefused`."""
        try:
            key = ec.EllipticCurvePublicKey.from_encoded_point(CURVE, request.point)
        except ValueError as error:
            raise CaOperationRefused("the key is not a P-256 key") from error

        # Certify only the addresses that the worker connects from and that belong to no other node. Otherwise the
        # worker could impersonate that node's API and collect its clients' tokens.
        identities = self._trust.current.identities
        other_nodes = (node for node, identity in identities.items() if node != worker and not identity.is_removed)
        taken_hosts = set(self._own_names())
        taken_hosts.update(address.host for address in map(self._address_of, other_nodes) if address)
        source_hosts = set(self._network.inbound.list_source_hosts(worker))
        free_hosts = source_hosts - taken_hosts
        if not free_hosts:
            raise CaOperationRefused(
                f"this worker connects from {', '.join(sorted(source_hosts))}, which is another node's address, too: "
                "remove that node if it is gone, or set api.cert_file"
            )
        return self._sign(key, sorted(free_hosts))

    def _sign(self, key: ec.EllipticCurvePublicKey, names: Sequence[str]) -> tuple[str, str]:
        authority = self.load_ca()
        return authority.certificate, authority.sign_server(key, names, time.time())
