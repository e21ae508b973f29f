"""The cluster CA: signing and verification of X.509 certificates (RFC 5280, ECDSA P-256).

- A node certificate has the node ID in a URI, the node name as common name, and the role as organizational unit.
- The node's data plane gets a second certificate with the unit `relay` and a different key. It comes last in the node's
  chain.
- Only node certificates have such a URI, and they are valid for no real host name or API client.
- Each new root is cross-signed by its predecessor. Nodes that trust only the old root accept certificates from the new
  one, so they need not switch at the same time.
"""

import datetime
from collections.abc import Iterable, Sequence
from typing import Self

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from msgspec import Struct

from swarmlet.cluster.pki.host_certificates import build_subject_alt_names, key_pem, parse_private_key
from swarmlet.cluster.pki.node_key import CURVE, parse_p256_public_key
from swarmlet.cluster.pki.peer_tls import NODE_URI_PREFIX, RELAY_ROLE, extract_signing_key
from swarmlet.errors import SwarmletError
from swarmlet.model.identity import NodeIdentity, NodeRole
from swarmlet.model.ids import NodeId

ROOT_NAME_PREFIX = "swarmlet root "
VALID_FROM = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
"""Start of validity for roots. A host without a hardware clock boots with this date."""
VALID_UNTIL = datetime.datetime(2120, 1, 1, tzinfo=datetime.UTC)
DAY_S = 86_400.0
CERTIFICATE_LIFETIME_S = 30 * DAY_S
RENEW_AFTER_S = CERTIFICATE_LIFETIME_S / 3
"""The age at which a node renews its certificate."""
ALARM_AFTER_S = 2 * CERTIFICATE_LIFETIME_S / 3
"""The age at which a certificate that has not been renewed causes a warning."""
CLOCK_SKEW_S = 2 * DAY_S
"""Certificates are backdated by this much to tolerate clock skew."""
CLIENT_URI_PREFIX = "swarmlet:client:"
NO_HOST = "invalid"
"""A dummy host name. Without one, clients would treat the common name as a host name (RFC 6125, 6.4.4)."""
ROOT_ID_DIGITS = 12
CROSS_SIGNED_MAX = 4
"""Number of CA rotations that a node can miss and still catch up."""
SERVER = ExtendedKeyUsageOID.SERVER_AUTH
CLIENT = ExtendedKeyUsageOID.CLIENT_AUTH


class UntrustedCertificate(SwarmletError):
    """The certificate is not a node certificate issued by this cluster."""


class NodeCertificate(Struct, frozen=True):
    """The parsed fields of a node certificate."""

    node: NodeId
    name: str
    role: NodeRole
    signing_key: str
    """In the format of `PublicKeys.signing`."""
    root: str
    """The ID of the root CA that issued the certificate."""
    expires_at: float

    @property
    def signed_at(self) -> float:
        """The Unix time at which the certificate was issued."""
        return self.expires_at - CERTIFICATE_LIFETIME_S

    def is_valid_at(self, now: float) -> bool:
        """Return whether a Unix time is within the certificate's validity period."""
        return self.signed_at - CLOCK_SKEW_S <= now <= self.expires_at


class ClusterCa:
    """A root CA with its private key. It issues PEM chains: the new certificate, then the cross-signed roots."""

    def __init__(self, certificate: str, private_key: bytes, cross_signed: Sequence[str] = ()) -> None:
        self.certificate = certificate
        self.private_key = private_key
        self.cross_signed = tuple(cross_signed)
        self._root = x509.load_pem_x509_certificate(certificate.encode())
        self._key = parse_private_key(private_key)
        self.id = _root_id(self._root.subject)

    @classmethod
    def generate(cls, predecessor: "ClusterCa | None" = None) -> Self:
        """Create a new root CA, cross-signed by its predecessor if there is one."""
        key = ec.generate_private_key(CURVE)
        key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        name = _name(ROOT_NAME_PREFIX + key_id.digest.hex()[:ROOT_ID_DIGITS])
        root = (
            _certificate_builder(name, key.public_key(), VALID_FROM, VALID_UNTIL)
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(_key_usage(is_ca=True), critical=True)
            .add_extension(key_id, critical=False)
        )
        # The predecessor signs the new root too, so that nodes that trust only older roots accept new certificates.
        cross_signed = (predecessor._sign(root), *predecessor.cross_signed) if predecessor else ()
        self_signed = root.issuer_name(name).sign(key, SHA256())
        return cls(_pem(self_signed), key_pem(key), cross_signed[:CROSS_SIGNED_MAX])

    def sign_node(self, identity: NodeIdentity, now: float) -> str:
        """Issue a node's certificate chain, followed by its data plane certificate if it has a relay key."""
        chain = self._issue_node_chain(identity, identity.role.value, identity.keys.signing, now)
        if identity.relay_key:
            relay_chain = self._issue_node_chain(identity, RELAY_ROLE, identity.relay_key, now)
            # The first chain already contains the cross-signed roots, so append only the relay certificate.
            chain += relay_chain.removesuffix("".join(self.cross_signed))
        return chain

    def _issue_node_chain(self, identity: NodeIdentity, role: str, key: str, now: float) -> str:
        """Issue a certificate for one of a node's keys, valid as both TLS server and TLS client."""
        name = x509.Name([x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, role), *_name(identity.name)])
        names = x509.SubjectAlternativeName([*_uri_alt_name(NODE_URI_PREFIX + identity.node), x509.DNSName(NO_HOST)])
        return self._issue_chain(name, parse_p256_public_key(key), names, (SERVER, CLIENT), now, CERTIFICATE_LIFETIME_S)

    def sign_server(self, key: ec.EllipticCurvePublicKey, hosts: Sequence[str], now: float) -> str:
        """Issue an API server certificate for the given host names and IP addresses."""
        return self._issue_chain(
            _name("swarmlet API"), key, build_subject_alt_names(hosts), (SERVER,), now, CERTIFICATE_LIFETIME_S
        )

    def sign_client(self, key: ec.EllipticCurvePublicKey, name: str, now: float, life_s: float) -> str:
        """Issue an API client certificate, with the name as common name and in a `CLIENT_URI_PREFIX` URI."""
        return self._issue_chain(_name(name), key, _uri_alt_name(CLIENT_URI_PREFIX + name), (CLIENT,), now, life_s)

    def _issue_chain(
        self,
        subject: x509.Name,
        key: ec.EllipticCurvePublicKey,
        names: x509.SubjectAlternativeName,
        purposes: Sequence[x509.ObjectIdentifier],
        now: float,
        life_s: float,
    ) -> str:
        """Issue an end-entity certificate, and return it in PEM followed by the cross-signed roots."""
        valid_from = datetime.datetime.fromtimestamp(now - CLOCK_SKEW_S, datetime.UTC)
        valid_until = datetime.datetime.fromtimestamp(now + life_s, datetime.UTC)
        leaf = (
            _certificate_builder(subject, key, valid_from, valid_until)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(is_ca=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(names, critical=False)
        )
        return "".join((self._sign(leaf), *self.cross_signed))

    def _sign(self, builder: x509.CertificateBuilder) -> str:
        """Sign a certificate with this CA as its issuer, and return it in PEM."""
        issuer_key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return _pem(
            builder.issuer_name(self._root.subject)
            .add_extension(issuer_key_id, critical=False)
            .sign(self._key, SHA256())
        )


def fingerprint(certificate: str) -> bytes:
    """Return the SHA-256 fingerprint of a PEM certificate, as OpenSSL computes it. Raises `ValueError`."""
    return x509.load_pem_x509_certificate(certificate.encode()).fingerprint(SHA256())


def verify_node_certificate(chain: str, roots: Sequence[str]) -> NodeCertificate:
    """Verify a node's certificate chain against trusted roots. Raises `UntrustedCertificate`.

    The caller checks the validity period (`is_valid_at`), so that it can report a wrong clock.
    """
    try:
        chain_length_max = 1 + CROSS_SIGNED_MAX  # the node's certificate, then the cross-signed roots
        certificates = x509.load_pem_x509_certificates(chain.encode())[:chain_length_max]
        root_certificates = (x509.load_pem_x509_certificate(pem.encode()) for pem in roots)
        trusted = {root.subject: root for root in root_certificates}

        # Walk up the chain until a trusted root has issued a certificate. Every issuer must be a CA.
        for certificate, next_in_chain in zip(certificates, [*certificates[1:], None], strict=True):
            issuer = trusted.get(certificate.issuer, next_in_chain)
            if issuer is None or not issuer.extensions.get_extension_for_class(x509.BasicConstraints).value.ca:
                break
            certificate.verify_directly_issued_by(issuer)
            if certificate.issuer in trusted:
                return parse_node_certificate(chain)
    except _MALFORMED_CERTIFICATE_ERRORS as error:
        raise UntrustedCertificate("the certificate is malformed or forged") from error
    raise UntrustedCertificate("the certificate was issued by another CA")


def parse_node_certificate(chain: str) -> NodeCertificate:
    """Parse a node certificate without verifying its signature. Raises `UntrustedCertificate`."""
    try:
        leaf = x509.load_pem_x509_certificate(chain.encode())
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
        # Unless there is exactly one node URI, the unpacking raises `ValueError`, which is handled below.
        (node,) = (uri.removeprefix(NODE_URI_PREFIX) for uri in uris if uri.startswith(NODE_URI_PREFIX))
        return NodeCertificate(
            NodeId(node),
            _attribute(leaf.subject, NameOID.COMMON_NAME),
            NodeRole(_attribute(leaf.subject, NameOID.ORGANIZATIONAL_UNIT_NAME)),
            extract_signing_key(leaf.public_bytes(Encoding.DER)),
            _root_id(leaf.issuer),
            leaf.not_valid_after_utc.timestamp(),
        )
    except _MALFORMED_CERTIFICATE_ERRORS as error:
        raise UntrustedCertificate("the certificate is not a node certificate") from error


def split_node_chain(chain: str) -> tuple[str, str]:
    """Split a node's PEM chain into the agent's chain and the data plane's chain. Raises `ValueError`.

    The input holds the agent's certificate, the cross-signed roots, and optionally the data plane's certificate.
    Without that last certificate, the second result is empty.
    """
    agent_certificate, *others = x509.load_pem_x509_certificates(chain.encode())
    relay_role = x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, RELAY_ROLE)
    ends_with_relay_certificate = bool(others) and relay_role in others[-1].subject
    if not ends_with_relay_certificate:
        return chain, ""
    cross_signed = "".join(map(_pem, others[:-1]))
    return _pem(agent_certificate) + cross_signed, _pem(others[-1]) + cross_signed


_MALFORMED_CERTIFICATE_ERRORS = (
    ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm,
    x509.ExtensionNotFound, x509.DuplicateExtension, x509.InvalidVersion, x509.UnsupportedGeneralNameType,
)  # fmt: skip


def _certificate_builder(
    subject: x509.Name, key: ec.EllipticCurvePublicKey, not_before: datetime.datetime, not_after: datetime.datetime
) -> x509.CertificateBuilder:
    builder = x509.CertificateBuilder().subject_name(subject).public_key(key)
    return builder.serial_number(x509.random_serial_number()).not_valid_before(not_before).not_valid_after(not_after)


def _key_usage(*, is_ca: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )


def _name(text: str) -> x509.Name:
    """Return an X.509 name that consists only of a common name."""
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _uri_alt_name(text: str) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName([x509.UniformResourceIdentifier(text)])


def _attribute(name: x509.Name, oid: x509.ObjectIdentifier) -> str:
    """Return the value of an attribute that must occur exactly once in an X.509 name. Raises `ValueError`."""
    (attribute,) = name.get_attributes_for_oid(oid)
    return str(attribute.value)


def _root_id(name: x509.Name) -> str:
    return _attribute(name, NameOID.COMMON_NAME).removeprefix(ROOT_NAME_PREFIX)


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(Encoding.PEM).decode()


def find_roots_without_cross_signature(roots: Iterable[str], cross_signed: Sequence[str]) -> list[str]:
    """Return the old root CAs that cannot verify a certificate chain ending with `cross_signed`."""
    issuers = {x509.load_pem_x509_certificate(pem.encode()).issuer for pem in cross_signed}
    return [pem for pem in roots if x509.load_pem_x509_certificate(pem.encode()).subject not in issuers]
