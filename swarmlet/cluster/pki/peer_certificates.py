"""Mutual TLS between agents, from the cluster's keys alone: no certificate is ever copied to a host.

Rules:
- Each key of the ring derives a certificate authority, so every member holds the same authorities and nobody else has
  them. An agent shows a leaf of the primary key's authority, signed in memory, and accepts leaves of all of them.
- The primary's authority is also shown as signed by the ring's second one, which is the primary before it: a peer
  that was away while the primary changed still recognises this agent (and is given the ring then). One such
  signature only: of several OpenSSL follows the first and never tries the others.
- When the ring changes, new connections use it at once. Those that were made before stay, until the key that
  vouched for their peer is removed.
- Validity is wide (hosts with a wrong clock must still be able to join): whoever could steal a leaf's key from
  an agent's memory could as well take the cluster key, so an expiry date would protect nothing.

Decision records 0002 and 0037.
"""

import datetime

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from swarmlet.cluster.pki.keyring import ClusterKey, KeyRing
from swarmlet.cluster.pki.peer_tls import AUTHORITY_NAME_PREFIX, NODE_URI_PREFIX, PeerContexts
from swarmlet.model.ids import NodeId

VALID_FROM = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
"""A host without a clock of its own begins there."""
VALID_UNTIL = datetime.datetime(2120, 1, 1, tzinfo=datetime.UTC)


class PeerCredentials(PeerContexts):
    def __init__(self, ring: KeyRing, node_id: NodeId) -> None:
        self.node_id = node_id
        self.renew(ring)

    def renew(self, ring: KeyRing) -> None:
        """Show and accept what this ring says, from the next connection on. Takes a few milliseconds."""
        self.use(*shared_key_pem(ring, self.node_id))


def shared_key_pem(ring: KeyRing, node_id: NodeId, role: str = "") -> tuple[bytes, bytes]:
    """The chain to show with its key, and the authorities to trust."""
    primary, *others = authorities = [_Authority(key) for key in ring.keys]
    leaf_key = Ed25519PrivateKey.generate()
    chain = [
        _pem(_leaf_certificate(node_id, role, leaf_key, primary)),
        *(_pem(primary.signed_by(other)) for other in others[:1]),
        leaf_key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        ),
    ]
    return (b"".join(chain), b"".join(_pem(authority.signed_by(authority)) for authority in authorities))


def cross_signed(root_pem: str, ring: KeyRing) -> bytes:
    """A root of the cluster's own authority, for peers that know only the shared key yet."""
    root = x509.load_pem_x509_certificate(root_pem.encode())
    extensions = (each.value for each in root.extensions)
    return _pem(_Authority(ring.primary).certify(root.subject, root.public_key(), root.serial_number, *extensions))


class _Authority:
    """What a cluster key signs certificates with; equal on every node."""

    def __init__(self, key: ClusterKey) -> None:
        self.private_key = Ed25519PrivateKey.from_private_bytes(key.derive("peer-ca"))
        self.public_key = self.private_key.public_key()
        self.name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, AUTHORITY_NAME_PREFIX + key.id)])

    def signed_by(self, issuer: "_Authority") -> x509.Certificate:
        """Equal on every node: nothing in it is random, and Ed25519 signatures are deterministic."""
        return issuer.certify(
            self.name,
            self.public_key,
            1,
            x509.BasicConstraints(ca=True, path_length=int(issuer is self)),
            _usage(signs_certificates=True),
            x509.SubjectKeyIdentifier.from_public_key(self.public_key),
        )

    def certify(
        self, name: x509.Name, key: CertificatePublicKeyTypes, serial_number: int, *extensions: x509.ExtensionType
    ) -> x509.Certificate:
        builder = (
            x509.CertificateBuilder()
            .subject_name(name)
            .issuer_name(self.name)
            .public_key(key)
            .serial_number(serial_number)
            .not_valid_before(VALID_FROM)
            .not_valid_after(VALID_UNTIL)
        )
        for each in (*extensions, x509.AuthorityKeyIdentifier.from_issuer_public_key(self.public_key)):
            builder = builder.add_extension(each, critical=isinstance(each, x509.BasicConstraints | x509.KeyUsage))
        return builder.sign(self.private_key, None)


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _leaf_certificate(
    node_id: NodeId, role: str, leaf_key: Ed25519PrivateKey, authority: _Authority
) -> x509.Certificate:
    unit = [x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, role)] if role else []
    return authority.certify(
        x509.Name([*unit, x509.NameAttribute(NameOID.COMMON_NAME, node_id)]),
        leaf_key.public_key(),
        x509.random_serial_number(),
        x509.BasicConstraints(ca=False, path_length=None),
        _usage(signs_certificates=False),
        x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
        x509.SubjectAlternativeName([x509.UniformResourceIdentifier(NODE_URI_PREFIX + node_id)]),
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
