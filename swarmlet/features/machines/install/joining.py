"""Enrollment of a data directory in a cluster, for `swarmlet join` and for agents started with `join_token`."""

import asyncio
from collections.abc import Sequence

from swarmlet._util import strict_paths
from swarmlet.cluster.identity.join_client import JoinClient
from swarmlet.cluster.pki.authority import NodeCertificate, parse_node_certificate
from swarmlet.cluster.pki.join_tokens import ParsedJoinToken
from swarmlet.cluster.pki.joining import JoinRefused, JoinRequest
from swarmlet.cluster.pki.node_key import NODE_KEY_FILE, NodeKey
from swarmlet.cluster.pki.trust_file import save_trust_bundle
from swarmlet.cluster.raft.storage.identity import IDENTITY_FILE, DataDirectory, read_identity
from swarmlet.model.ids import Address
from swarmlet.node.config import Config


async def fetch_cluster_name(token: ParsedJoinToken, addresses: Sequence[Address]) -> str:
    """Fetch the name of the token's cluster from a voter. Raises `JoinRefused` or `JoinUnanswered`."""
    return await JoinClient(addresses, token).cluster_name()


async def join_cluster(config: Config, token: ParsedJoinToken, addresses: Sequence[Address]) -> NodeCertificate:
    """Join a cluster with a token, save the trust bundle and peers, and return the node's certificate.

    Raises `JoinRefused`, `JoinUnanswered` or an error from opening the data directory.
    """
    is_new = read_identity(config.data_dir) is None
    with DataDirectory.open(config.data_dir, config.cluster, config.name) as data:
        key = NodeKey.load_or_create(data.path)
        client = JoinClient(addresses, token)
        has_log = strict_paths.exists(data.raft_log)
        request = JoinRequest(
            node=data.node_id, name=config.name, keys=key.public, secret=token.secret, has_log=has_log
        )
        try:
            bundle = await client.join(config.cluster, request, key)
        except JoinRefused:
            # Delete the identity that this attempt created, so that the user can retry under another name.
            if is_new and not has_log:
                (data.path / IDENTITY_FILE).unlink()
                (data.path / NODE_KEY_FILE).unlink()
            raise
        await asyncio.to_thread(data.save_peers, data.load_peers() | client.voters)
        await asyncio.to_thread(save_trust_bundle, data.path, bundle)
    return parse_node_certificate(bundle.certificate)
