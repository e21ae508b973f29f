"""The RPC by which a worker gets ingress certificates and their private keys from a voter.

A node gets certificates if the setting `ingress.nodes` is empty or names the node. A CA's key never leaves a voter.
The worker caches the certificates on disk, and uses the cache while it has no leader.
"""

import time
from collections.abc import Sequence

from msgspec import msgpack

from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.pki.key_cache import KeyCache
from swarmlet.cluster.pki.vault import Vault
from swarmlet.cluster.transport import Rpc, TrustLevel
from swarmlet.features.ingress.certificates.host import (
    FETCH_BATCH_SIZE,
    REFRESH_INTERVAL_S,
    FetchedCertificates,
    HostCertificate,
    IngressCertificates,
)
from swarmlet.features.secrets.calls import CALL_TIMEOUT_S, KeyRequest, KeysRefused, VoterKeyRpc
from swarmlet.model.ids import NodeId, is_ip_address
from swarmlet.network.certificate_hosts import ANY_HOST_NAME, list_ingress_hosts

# Any cluster member may call this RPC, but it gets certificates only if it may serve ingress.
HTTPS_KEYS_RPC = Rpc(
    "secrets.https_keys", KeyRequest[list[str]], FetchedCertificates, TrustLevel.MEMBER, CALL_TIMEOUT_S
)


class CertificateKeyRpc:
    """Client and handler of the RPC that gives workers their ingress certificates and keys."""

    def __init__(self, calls: VoterKeyRpc, membership: Memberlist, vault: Vault, cache: KeyCache) -> None:
        self._voter_rpc = calls
        self._membership = membership
        self._vault = vault
        self._cache = cache
        self.ingress_nodes: Sequence[str] = ()
        """The names of the nodes that serve ingress. Empty means all nodes."""
        calls.serve(HTTPS_KEYS_RPC, self._respond)

    async def fetch(self, hosts: Sequence[str]) -> FetchedCertificates:
        """Get the certificates for up to `FETCH_BATCH_SIZE` host names from a voter. Raises `KeysRefused`."""
        # While there is no leader, the certificates that were cached on disk keep HTTPS working.
        cached = self._cache.entries
        if not self._voter_rpc.has_leader and (cached_hosts := cached.keys() & hosts):
            return {
                host: (msgpack.decode(cached[host], type=HostCertificate), REFRESH_INTERVAL_S) for host in cached_hosts
            }
        fetched = await self._voter_rpc.call_any_voter(HTTPS_KEYS_RPC, list(hosts))
        encoded = {host: msgpack.encode(certificate) for host, (certificate, _) in fetched.items()}
        # Cache the results, and evict the certificates of hosts that no ingress route names any more. The
        # default certificate, under `ANY_HOST_NAME`, always stays.
        await self._cache.update(encoded, lambda: {ANY_HOST_NAME, *hosts, *list_ingress_hosts(self._voter_rpc.state)})
        return fetched

    def _respond(self, node: NodeId, hosts: list[str]) -> FetchedCertificates:
        """Return certificates and keys to a node that may serve ingress. Raises `KeysRefused` for any other node."""
        stored = self._voter_rpc.state.identities.get(node)
        if stored is None or stored.value.is_removed:
            raise KeysRefused("this node is not a cluster member")
        name = stored.value.name
        if self.ingress_nodes and name not in self.ingress_nodes:
            raise KeysRefused(f"the cluster setting ingress.nodes does not list {name}")
        address = self._membership.address(node)
        # The node's default certificate covers its name and IP address. A node announces its address itself, so a host
        # name is not accepted as an address: the node could get a certificate for any name that way.
        names = [name]
        if address and is_ip_address(address.host):
            names.append(address.host)
        # Host clock: each node checks the validity of certificates, as TLS does.
        return IngressCertificates(self._vault, names, time.time).export_for_worker(
            self._voter_rpc.state, hosts[:FETCH_BATCH_SIZE]
        )
