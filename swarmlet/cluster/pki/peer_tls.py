"""TLS contexts and peer identification for mTLS between nodes.

- Only TLS 1.3 is allowed. Both sides must present a certificate from the cluster CA; no other CA is trusted.
- A peer is identified by the URI in its certificate (`swarmlet:node:ID`), never by its address.

This module avoids the `cryptography` library, so that the data plane need not load it.
"""

import os
import ssl
from base64 import b64encode
from typing import NamedTuple

from swarmlet._util.syscalls import memfd_create
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer, PeerRejection
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId

# ALPN protocol names (RFC 7301). The `mux` handshake then negotiates a version.
ALPN_RPC = "swarmlet-calls"
ALPN_RELAY = "swarmlet-relays"
OFFERED = "-offered"
"""The ALPN suffix of a reverse connection, on which the dialling node serves the requests (`transport.offers`)."""
ALPN_JOIN = "swarmlet-join"
"""ALPN name used by a host that has no certificate yet (`transport.join_stream`)."""
RELAY_ROLE = "relay"
"""The role in a data plane certificate, which is valid for relays only."""
NODE_URI_PREFIX = "swarmlet:node:"
P256_KEY_INFO = bytes.fromhex("301306072a8648ce3d020106082a8648ce3d03010703420004")
"""DER prefix of a public key that is an uncompressed P-256 point (RFC 5480, 2)."""
P256_COORDINATE_BYTES = 32
FIELDS_BEFORE_KEY = 6
"""The certificate fields before the public key: version, serial, algorithm, issuer, validity, subject (RFC 5280)."""


class UnknownPeer(SwarmletError):
    """The peer presented no node certificate or negotiated no supported protocol."""


class AuthenticatedPeer(NamedTuple):
    """The identity and protocol that a peer established in the TLS handshake."""

    node: NodeId
    protocol: str
    """The negotiated ALPN protocol."""
    role: str = ""
    """A `NodeRole` or `RELAY_ROLE`, from the certificate."""
    signing_key: str = ""
    """The certificate's public key, in the format of `PublicKeys.signing`."""
    is_offered: bool = False
    """Whether this is a reverse connection, on which the dialling node serves the requests."""


class PeerTlsContexts:
    """The SSL contexts for peer connections. Read them for each connection, because renewal replaces them."""

    def __init__(self, chain_pem: bytes, trusted_pem: bytes, gate: PeerAuthorizer) -> None:
        """Build contexts from a certificate chain with its key, and the trusted CA certificates."""
        self.gate = gate
        """Decides which peers with a valid certificate may connect. It is replaced when the members change."""
        self.load_certificates(chain_pem, trusted_pem)

    def check_peer(self, peer: AuthenticatedPeer) -> PeerRejection | None:
        """Return why a peer is rejected for its negotiated protocol, or None if it is allowed."""
        if peer.role != RELAY_ROLE:
            return self.gate.check_agent(peer.node, peer.signing_key)
        # The peer presented a data plane's certificate, which may relay traffic but must not make RPCs.
        if peer.protocol == ALPN_RPC:
            return PeerRejection.RELAYS_ONLY
        return self.gate.check_relay(peer.node, peer.signing_key)

    def check_rpc_peer(self, peer: AuthenticatedPeer) -> PeerRejection | None:
        """Return why a peer is rejected for RPC, or None if it is allowed.

        The check assumes RPC whichever protocol was negotiated. Older OpenSSL versions let a server select a protocol
        that the client did not offer, so a data plane could otherwise pass by selecting the relay protocol.
        """
        return self.check_peer(peer._replace(protocol=ALPN_RPC))

    @property
    def relay_pem(self) -> tuple[bytes, bytes]:
        """The data plane's (certificate chain with key, trusted roots) in PEM."""
        return self.pem

    def load_certificates(self, chain_pem: bytes, trusted_pem: bytes) -> None:
        """Replace the certificate and trusted roots for future connections."""
        self.pem = chain_pem, trusted_pem
        self.server_context = _context(ssl.PROTOCOL_TLS_SERVER, chain_pem, trusted_pem)
        # The suffix `OFFERED` names a protocol's reverse variant, in which the dialling node serves requests.
        reverse_protocols = [ALPN_RPC + OFFERED, ALPN_RELAY + OFFERED]
        self.server_context.set_alpn_protocols([ALPN_RPC, ALPN_RELAY, *reverse_protocols])
        self._client_contexts: dict[str, ssl.SSLContext] = {}

    def context_for(self, protocol: str) -> ssl.SSLContext:
        """Return the client context that asks for an ALPN protocol."""
        if protocol not in self._client_contexts:
            self._client_contexts[protocol] = _context(ssl.PROTOCOL_TLS_CLIENT, *self.pem)
            self._client_contexts[protocol].set_alpn_protocols([protocol])
        return self._client_contexts[protocol]


def identify_peer(connection: ssl.SSLObject | ssl.SSLSocket) -> AuthenticatedPeer:
    """Extract the peer's identity and protocol from a TLS connection. Raises `UnknownPeer`."""
    node = peer_node_id(connection)
    role = _subject_attribute(connection, "organizationalUnitName")
    signing_key = extract_signing_key(connection.getpeercert(binary_form=True) or b"")
    protocol = negotiated_protocol(connection)
    return AuthenticatedPeer(node, protocol.removesuffix(OFFERED), role, signing_key, protocol.endswith(OFFERED))


def peer_node_id(connection: ssl.SSLObject | ssl.SSLSocket) -> NodeId:
    """Return the node ID in the peer's verified certificate. Raises `UnknownPeer`."""
    certificate = connection.getpeercert() or {}
    names = certificate.get("subjectAltName", ())
    alternative_names = names if isinstance(names, tuple) else ()
    for kind, value in alternative_names:
        if kind == "URI" and str(value).startswith(NODE_URI_PREFIX):
            return NodeId(str(value).removeprefix(NODE_URI_PREFIX))
    raise UnknownPeer("the peer's certificate has no node id")


def negotiated_protocol(connection: ssl.SSLObject | ssl.SSLSocket) -> str:
    """Return the negotiated ALPN protocol. Raises `UnknownPeer`."""
    protocol = connection.selected_alpn_protocol()
    if protocol is None:
        raise UnknownPeer("the peer supports none of this release's protocols")
    return protocol


def extract_signing_key(certificate_der: bytes) -> str:
    """Extract a well-formed certificate's key as a compressed point in base64; empty if it is not P-256."""
    # Descend into the certificate's signed part (tbsCertificate), and skip to its public key.
    certificate, _ = _split_der_value(certificate_der)
    fields, _ = _split_der_value(certificate)
    for _field in range(FIELDS_BEFORE_KEY):
        _, fields = _split_der_value(fields)
    key, _ = _split_der_value(fields)
    if not key.startswith(P256_KEY_INFO):
        return ""

    # The key ends with the coordinates x and y. A compressed point is 2 (even y) or 3 (odd y), followed by x.
    parity_byte = 2 + key[-1] % 2
    x_coordinate = key[len(P256_KEY_INFO) :][:P256_COORDINATE_BYTES]
    return b64encode(bytes([parity_byte]) + x_coordinate).decode()


def _split_der_value(der: bytes) -> tuple[bytes, bytes]:
    """Split DER data into the content of its first value and the remaining bytes."""
    # A value is a tag byte, a length byte and the content. If the length byte has its high bit set, its other bits
    # count the following bytes that hold the real length.
    length = int.from_bytes(der[1:2])
    start = 2
    if length & 0x80:
        start += length & 0x7F
        length = int.from_bytes(der[2:start])
    return der[start : start + length], der[start + length :]


def _subject_attribute(connection: ssl.SSLObject | ssl.SSLSocket, attribute: str) -> str:
    """Return an attribute of the subject of the peer's certificate, or an empty string if it is absent."""
    certificate = connection.getpeercert() or {}
    for relative_name in certificate.get("subject", ()):
        for name_and_value in relative_name:
            if name_and_value[0] == attribute:
                return str(name_and_value[1])
    return ""


def _context(protocol: int, chain_pem: bytes, trusted_pem: bytes) -> ssl.SSLContext:
    """Build a TLS 1.3 context that presents this node's chain and requires a peer certificate from `trusted_pem`."""
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The dialer compares node IDs; host names and addresses are irrelevant.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=trusted_pem.decode())
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        # Connections are never resumed, so tickets would be two useless messages per connection.
        context.num_tickets = 0
    load_chain_from_memory(context, chain_pem)
    return context


def load_chain_from_memory(context: ssl.SSLContext, chain_pem: bytes) -> None:
    """Load a PEM chain and key into an SSL context. `ssl` only reads files, so a memfd keeps the key off the disk."""
    descriptor = memfd_create("leaf")
    try:
        os.write(descriptor, chain_pem)
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)
