"""Attacks by a data plane with its relay key, and by a former voter with the root CA key."""

import socket
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from lab.rpcs import raw_call
from swarmlet.cluster.gossip.encryption.signers import GossipSigners
from swarmlet.cluster.identity.join_client import JoinClient, JoinUnanswered
from swarmlet.cluster.identity.trust_store import TrustStore
from swarmlet.cluster.pki.authority import ClusterCa, UntrustedCertificate, split_node_chain, verify_node_certificate
from swarmlet.cluster.pki.credentials import NodeCredentials
from swarmlet.cluster.pki.host_certificates import key_pem
from swarmlet.cluster.pki.joining import JoinGreeting
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer, PeerRejection, relay_key_entry_name
from swarmlet.cluster.pki.peer_tls import PeerTlsContexts
from swarmlet.cluster.pki.trust_file import TrustBundle
from swarmlet.cluster.transport import PeerNetwork, PeerUnavailable, RemoteError
from swarmlet.cluster.transport.join_stream import create_join_tls_context, join_stream
from swarmlet.model.frozen import encode
from swarmlet.model.identity import NodeIdentity, NodeRole, root_digest
from swarmlet.model.ids import Address, NodeId

OLDER = ClusterCa.generate()
CA = ClusterCa.generate(OLDER)
HERE, OTHER, INVENTED = map(NodeId, ("here", "other", "invented"))
KEYS = {node: NodeKey.generate() for node in (HERE, OTHER, INVENTED)}
ANYWHERE, WITHIN_S = Address("127.0.0.1", 0), 20.0


def a_voter(node: NodeId) -> NodeIdentity:
    key = KEYS[node]
    return NodeIdentity(node=node, name=node, role=NodeRole.VOTER, keys=key.public, relay_key=key.public_relay)


def bundle_of(node: NodeId, **of_other: object) -> TrustBundle:
    known = a_voter(HERE), a_voter(OTHER).model_copy(update=of_other)
    certificate = CA.sign_node(a_voter(node), time.time())
    return TrustBundle(identities=known, roots=(OLDER.certificate,), certificate=certificate)


AFTER_DEMOTION = bundle_of(HERE, role=NodeRole.NODE, known_roots=(root_digest(OLDER.certificate),))


async def test_t9_13_the_data_plane_may_relay_but_neither_make_nor_serve_rpcs() -> None:
    own, other = (NodeCredentials(KEYS[node], bundle_of(node), PeerAuthorizer()) for node in (HERE, OTHER))
    own.gate = bundle_of(HERE).trusted_nodes.build_authorizer(())
    assert key_pem(KEYS[OTHER].signing) not in other.relay_pem[0]
    async with (
        PeerNetwork(HERE, own, ANYWHERE, lambda _: None, a_connection_budget(), hooks=TRUSTING_HOOKS) as here,
        PeerNetwork(
            OTHER,
            PeerTlsContexts(*other.relay_pem, gate=PeerAuthorizer()),
            ANYWHERE,
            lambda _: here.address,
            a_connection_budget(),
            hooks=TRUSTING_HOOKS,
        ) as taken,
    ):
        with pytest.raises(RemoteError, match="does not accept relays"):
            await taken.open_relay(HERE, b"", pytest.fail, WITHIN_S)
        with pytest.raises(PeerUnavailable):
            await taken.call(HERE, raw_call("any"), b"", WITHIN_S)
        with pytest.raises(PeerUnavailable, match=PeerRejection.RELAYS_ONLY):
            await here.call(taken.address, raw_call("any"), b"", WITHIN_S)


def test_t9_13_a_relay_certificate_is_rejected_as_a_node_certificate() -> None:
    with pytest.raises(UntrustedCertificate, match="not a node certificate"):
        verify_node_certificate(split_node_chain(bundle_of(OTHER).certificate)[1], [OLDER.certificate])


def test_t2_9_a_former_voter_uses_its_relay_key_for_its_own_relays_only() -> None:
    gate, key = AFTER_DEMOTION.trusted_nodes.build_authorizer(AFTER_DEMOTION.roots), KEYS[OTHER].public_relay

    assert gate.check_relay(OTHER, key) is None
    assert (
        gate.check_relay(HERE, key)
        and gate.check_relay(INVENTED, key)
        and gate.check_agent(relay_key_entry_name(OTHER), key)
    )
    assert gate._replace(removed=(OTHER,)).check_relay(OTHER, key)


@pytest.mark.parametrize("claimed", [OTHER, INVENTED])
async def test_t2_9_the_join_client_does_not_trust_a_former_voter(claimed: NodeId) -> None:
    forged = NodeCredentials(KEYS[claimed], bundle := bundle_of(claimed), PeerAuthorizer())

    async def greet(accepted: socket.socket, _source: str) -> None:
        greeting = JoinGreeting(cluster="c", certificate=bundle.certificate, roots=(), now=time.time(), nonce="")
        async with join_stream(accepted, create_join_tls_context(forged.pem[0])) as stream:
            stream.send(encode(greeting))
            await stream.wait_closed()

    async with PeerNetwork(
        claimed, forged, ANYWHERE, lambda _: None, a_connection_budget(), hooks=replace(TRUSTING_HOOKS, on_join=greet)
    ) as forger:
        assert await JoinClient([forger.address], bundle_of(HERE)).cluster_name() == "c"

        with pytest.raises(JoinUnanswered, match="is not a voter"):
            await JoinClient([forger.address], AFTER_DEMOTION).cluster_name()


def test_t2_9_a_former_voter_cannot_introduce_a_fake_node_into_gossip(tmp_path: Path) -> None:
    trust = TrustStore(tmp_path)
    signers = GossipSigners(HERE, KEYS[HERE], trust, time.time)

    for bundle, name in ((AFTER_DEMOTION, None), (bundle_of(HERE), INVENTED)):
        trust.replace_bundle(bundle)
        signers.add_peer_certificate(INVENTED, bundle_of(INVENTED).certificate)
        assert signers.name_of(INVENTED) == name
