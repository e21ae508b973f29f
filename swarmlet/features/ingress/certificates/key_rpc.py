"""The RPC by which a worker gets ingress certificates and their private keys from a voter.

A node gets them if `ingress.nodes` is empty or names it. A CA's key never leaves a voter.
The worker keeps them on disk, and uses that copy while it has no leader.
"""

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

# A member gets them only if it may serve ingress.
HTTPS_KEYS_RPC = Rpc(
    "secrets.https_keys", KeyRequest[list[str]], FetchedCertificates, TrustLevel.MEMBER, CALL_TIMEOUT_S
)


class CertificateKeyRpc:
    """Client and handler of the RPC that gives workers their ingress certificates and keys."""

    def __init__(self, calls: VoterKeyRpc, membership: Memberlist, vault: Vault, cache: KeyCache) -> None:
        self._calls = calls
        self._membership = membership
        self._vault = vault
        self._cache = cache
        self.ingress_nodes: Sequence[str] = ()
        calls.serve(HTTPS_KEYS_RPC, self._respond)

    async def fetch(self, hosts: Sequence[str]) -> FetchedCertificates:
        """Get the certificates for up to `FETCH_BATCH_SIZE` host names from a voter. Raises `KeysRefused`."""
        cached = self._cache.entries
        if not self._calls.has_leader and (cached_hosts := cached.keys() & hosts):
            return {
                host: (msgpack.decode(cached[host], type=HostCertificate), REFRESH_INTERVAL_S) for host in cached_hosts
            }
        fetched = await self._calls.call_any_voter(HTTPS_KEYS_RPC, list(hosts))
        encoded = {host: msgpack.encode(certificate) for host, (certificate, _) in fetched.items()}
        await self._cache.update(encoded, lambda: {ANY_HOST_NAME, *hosts, *list_ingress_hosts(self._calls.state)})
        return fetched

    def _respond(self, node: NodeId, hosts: list[str]) -> FetchedCertificates:
        stored = self._calls.state.identities.get(node)
        if stored is None or stored.value.is_removed:
            raise KeysRefused("this node is not a cluster member")
        name = stored.value.name
        if self.ingress_nodes and name not in self.ingress_nodes:
            raise KeysRefused(f"the cluster setting ingress.nodes does not list {name}")
        address = self._membership.address(node)
        # A node announces its own address, so accepting a host name there would get it a certificate for any name.
        names = [name]
        if address and is_ip_address(address.host):
            names.append(address.host)
        return IngressCertificates(self._vault, names).export_for_worker(self._calls.state, hosts[:FETCH_BATCH_SIZE])
