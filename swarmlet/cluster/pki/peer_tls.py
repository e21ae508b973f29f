"""What a TLS connection between agents shows and demands. `identity.credentials` says by which certificates.

Rules:
- TLS 1.3 only; both sides must show a certificate of the cluster's authorities, and no other authority is trusted.
- A certificate names its node in a URI (`swarmlet:node:ID`). What a peer is, is what it says; never its address.

Nothing here signs or reads certificates: the traffic process gets them made, and does without the library.
"""

import os
import ssl
from base64 import b64encode
from typing import NamedTuple

from swarmlet.cluster.pki.peer_gate import Barred, PeerGate
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId

CALLS, RELAYS = "swarmlet-calls", "swarmlet-relays"
"""What a connection is for. Whoever speaks `mux` says it by ALPN (RFC 7301); its own hello then agrees on a version."""
JOIN = "swarmlet-join"
"""A host without a certificate asks for one (`transport.join_stream`)."""
RELAY_ROLE = "relay"
"""In the certificate of a traffic process, which is good for relays only. Decision record 0203."""
NODE_URI_PREFIX = "swarmlet:node:"
P256_KEY_INFO = bytes.fromhex("301306072a8648ce3d020106082a8648ce3d03010703420004")
"""How a certificate's key begins where it is an uncompressed point of P-256 (RFC 5480, 2)."""
FIELDS_BEFORE_KEY = 6
"""Version, serial number, algorithm, issuer, validity, subject (RFC 5280, 4.1)."""


class UnknownPeer(SwarmletError):
    """The other side of a connection shows no certificate that names a node, or speaks nothing that is known here."""


class Proof(NamedTuple):
    """What the other end of a connection has shown."""

    node: NodeId
    protocol: str
    """What the connection is for."""
    role: str = ""
    """A `NodeRole` or `RELAY_ROLE`, as its certificate says."""
    signing_key: str = ""
    """Its certificate's key, as `PublicKeys.signing`."""


class PeerContexts:
    """Read them for each connection: they are renewed."""

    gate = PeerGate()

    def __init__(self, chain_pem: bytes, trusted_pem: bytes) -> None:
        """A certificate with its key, and the authorities that others' must be of."""
        self.use(chain_pem, trusted_pem)

    def bars(self, proof: Proof) -> Barred | None:
        if proof.role != RELAY_ROLE:
            return self.gate.bars(proof.node, proof.signing_key)
        return Barred.RELAYS_ONLY if proof.protocol == CALLS else self.gate.bars_relays(proof.node, proof.signing_key)

    def bars_calls(self, proof: Proof) -> Barred | None:
        """Whatever protocol a server has chosen: older releases of OpenSSL take one that the client did not offer."""
        return self.bars(proof._replace(protocol=CALLS))

    @property
    def relay_pem(self) -> tuple[bytes, bytes]:
        """As `pem`, for a traffic process."""
        return self.pem

    def use(self, chain_pem: bytes, trusted_pem: bytes) -> None:
        """From the next connection on."""
        self.pem = chain_pem, trusted_pem
        self.server_context = _context(ssl.PROTOCOL_TLS_SERVER, chain_pem, trusted_pem)
        self.client_context = _context(ssl.PROTOCOL_TLS_CLIENT, chain_pem, trusted_pem)
        self.relay_context = _context(ssl.PROTOCOL_TLS_CLIENT, chain_pem, trusted_pem)
        self.server_context.set_alpn_protocols([CALLS, RELAYS])
        self.client_context.set_alpn_protocols([CALLS])
        self.relay_context.set_alpn_protocols([RELAYS])


def proof_of(connection: ssl.SSLObject | ssl.SSLSocket) -> Proof:
    """Raises `UnknownPeer`."""
    node = peer_node_id(connection)
    role = _subject_attribute(connection, "organizationalUnitName")
    signing_key = signing_key_in(connection.getpeercert(binary_form=True) or b"")
    return Proof(node, spoken_protocol(connection), role, signing_key)


def peer_node_id(connection: ssl.SSLObject | ssl.SSLSocket) -> NodeId:
    """Which node is at the other end, by its verified certificate. Raises `UnknownPeer`."""
    certificate = connection.getpeercert() or {}
    names = certificate.get("subjectAltName", ())
    for kind, value in names if isinstance(names, tuple) else ():
        if kind == "URI" and str(value).startswith(NODE_URI_PREFIX):
            return NodeId(str(value).removeprefix(NODE_URI_PREFIX))
    raise UnknownPeer("the peer's certificate names no node")


def spoken_protocol(connection: ssl.SSLObject | ssl.SSLSocket) -> str:
    """`CALLS` or `RELAYS`. Raises `UnknownPeer`."""
    protocol = connection.selected_alpn_protocol()
    if protocol is None:
        raise UnknownPeer("the peer speaks no protocol of this release")
    return protocol


def signing_key_in(certificate_der: bytes) -> str:
    """The key of a well-formed certificate as a compressed point in base64; empty where it is not of P-256."""
    fields, _ = _der_value(_der_value(certificate_der)[0])
    for _field in range(FIELDS_BEFORE_KEY):
        _, fields = _der_value(fields)
    key, _ = _der_value(fields)
    if not key.startswith(P256_KEY_INFO):
        return ""
    return b64encode(bytes([2 + key[-1] % 2]) + key[len(P256_KEY_INFO) :][:32]).decode()


def _der_value(der: bytes) -> tuple[bytes, bytes]:
    """The content of the first value, and what follows it."""
    length, start = int.from_bytes(der[1:2]), 2
    if length & 0x80:
        start += length & 0x7F
        length = int.from_bytes(der[2:start])
    return der[start : start + length], der[start + length :]


def _subject_attribute(connection: ssl.SSLObject | ssl.SSLSocket, attribute: str) -> str:
    parts = (connection.getpeercert() or {}).get("subject", ())
    return next((str(name[1]) for part in parts for name in part if name[0] == attribute), "")


def _context(protocol: int, chain_pem: bytes, trusted_pem: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # Node ids are compared by whoever dials; host names and addresses play no part.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(cadata=trusted_pem.decode())
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        # Connections are never resumed, so tickets would be two useless messages per connection.
        context.num_tickets = 0
    load_chain(context, chain_pem)
    return context


def load_chain(context: ssl.SSLContext, chain_pem: bytes) -> None:
    """OpenSSL's binding reads chains from files only; an anonymous one in memory keeps the key off the disk."""
    descriptor = os.memfd_create("leaf")
    try:
        os.write(descriptor, chain_pem)
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)
