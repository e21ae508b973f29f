"""Validation of node certificates, in a real TLS handshake and by a joining host."""

import ssl
import time
from contextlib import suppress

import pytest

from swarmlet.cluster.pki.authority import (
    DAY_S,
    ClusterCa,
    UntrustedCertificate,
    parse_node_certificate,
    verify_node_certificate,
)
from swarmlet.cluster.pki.credentials import NodeCredentials
from swarmlet.cluster.pki.host_certificates import key_pem
from swarmlet.cluster.pki.joining import JoinGreeting, JoinRefused, verify_join_greeting
from swarmlet.cluster.pki.lifecycle import is_renewal_due, local_certificate_warning
from swarmlet.cluster.pki.node_key import NodeKey
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer
from swarmlet.cluster.pki.peer_tls import ALPN_RPC, AuthenticatedPeer, UnknownPeer, identify_peer
from swarmlet.cluster.pki.trust import TrustedNodes
from swarmlet.cluster.pki.trust_file import TrustBundle
from swarmlet.cluster.transport.join_stream import create_join_tls_context
from swarmlet.model.identity import NodeIdentity, NodeRole
from swarmlet.model.ids import NodeId

CA, KEY, NOW = ClusterCa.generate(), NodeKey.generate(), time.time()
NODE = NodeIdentity(node=NodeId("0" * 16), name="node1", role=NodeRole.VOTER, keys=KEY.public)
GOOD = CA.sign_node(NODE, NOW)


def showing(certificate: str) -> NodeCredentials:
    return NodeCredentials(KEY, TrustBundle(roots=(CA.certificate,), certificate=certificate), PeerAuthorizer())


def shake(client: ssl.SSLContext, server: NodeCredentials | None = None) -> AuthenticatedPeer:
    """Perform a handshake in memory and return the client's identity as seen by the server."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.wrap_bio(down, up), (server or showing(GOOD)).server_context.wrap_bio(up, down, server_side=True)
    for end in ends * 2:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return identify_peer(ends[1])


def test_a_certificate_proves_id_role_and_key() -> None:
    assert shake(showing(GOOD).context_for(ALPN_RPC)) == AuthenticatedPeer(
        NODE.node, ALPN_RPC, "voter", KEY.public.signing
    )


def test_t1_1_a_client_without_a_certificate_is_rejected() -> None:
    with pytest.raises(ssl.SSLError, match="PEER_DID_NOT_RETURN_A_CERTIFICATE"):
        shake(create_join_tls_context())


@pytest.mark.parametrize(("signed_days_ago", "told"), [(31, "has expired"), (-365, "not yet valid")])
def test_t1_2_an_expired_or_not_yet_valid_certificate_is_rejected(signed_days_ago: int, told: str) -> None:
    with pytest.raises(ssl.SSLCertVerificationError, match=told):
        shake(showing(CA.sign_node(NODE, NOW - signed_days_ago * DAY_S)).context_for(ALPN_RPC))


@pytest.mark.parametrize("forger", ["another cluster", "the root's name", "a node"])
def test_t1_3_a_certificate_from_another_issuer_is_rejected(forger: str) -> None:
    forged = {
        "another cluster": ClusterCa.generate(),
        "the root's name": ClusterCa(CA.certificate, key_pem(KEY.signing)),
        "a node": ClusterCa(GOOD, key_pem(KEY.signing), [GOOD]),
    }[forger].sign_node(NODE.model_copy(update={"name": "other"}), NOW)

    with pytest.raises(ssl.SSLCertVerificationError):
        shake(showing(forged).context_for(ALPN_RPC))
    with pytest.raises(UntrustedCertificate):
        verify_node_certificate(forged, [CA.certificate])


def test_t1_4_api_certificates_are_rejected_as_node_certificates() -> None:
    client = CA.sign_client(KEY.signing.public_key(), f"swarmlet:node:{NODE.node}", NOW, DAY_S)
    server = CA.sign_server(KEY.signing.public_key(), ["node1"], NOW)

    with pytest.raises(UnknownPeer, match="has no node id"):
        shake(showing(client).context_for(ALPN_RPC))
    with pytest.raises(ssl.SSLCertVerificationError, match="purpose"):
        shake(showing(server).context_for(ALPN_RPC))
    for certificate in (client, server):
        with pytest.raises(UntrustedCertificate, match="not a node certificate"):
            verify_node_certificate(certificate, [CA.certificate])


def test_a_node_that_knows_only_an_older_root_accepts_the_newest() -> None:
    newest = ClusterCa.generate(ClusterCa.generate(CA))
    certificate = newest.sign_node(NODE, NOW)

    assert shake(showing(certificate).context_for(ALPN_RPC)).node == NODE.node
    assert verify_node_certificate(certificate, [CA.certificate]).root == newest.id


@pytest.mark.parametrize(("days", "due", "alarm"), [
    (9, False, ""), (11, True, ""), (21, True, "not renewed"), (31, True, "ca recover"), (-365, True, "set the clock"),
])  # fmt: skip
def test_renewal_is_due_after_a_third_of_the_lifetime_and_warns_after_two_thirds(
    days: int, due: bool, alarm: str
) -> None:
    shown, now = parse_node_certificate(GOOD), NOW + days * DAY_S

    assert is_renewal_due(shown, TrustedNodes({NODE.node: NODE}), CA.id, now) is due
    assert alarm in local_certificate_warning(shown, now) if alarm else not local_certificate_warning(shown, now)


@pytest.mark.parametrize(("days", "told"), [(365, "365 days ahead of node1"), (-365, "365 days behind node1")])
def test_a_clock_skew_of_a_year_is_reported_as_clock_skew(days: int, told: str) -> None:
    greeting = JoinGreeting(cluster="c", certificate=GOOD, roots=(), now=NOW, nonce="")

    with pytest.raises(JoinRefused, match=told):
        verify_join_greeting(greeting, KEY.public.signing, [CA.certificate], NOW + days * DAY_S)


def test_t1_6_a_join_greeting_relayed_by_a_man_in_the_middle_is_rejected() -> None:
    greeting = JoinGreeting(cluster="c", certificate=GOOD, roots=(), now=NOW, nonce="")

    with pytest.raises(JoinRefused, match="certificate of another node"):
        verify_join_greeting(greeting, NodeKey.generate().public.signing, [CA.certificate], NOW)
