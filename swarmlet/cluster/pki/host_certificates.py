"""Parsing of TLS server certificates and keys, and creation of certificate signing requests."""

import ssl
from base64 import urlsafe_b64encode
from collections.abc import Iterable
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import SECP256R1, EllipticCurvePrivateKey, generate_private_key
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import NameOID
from msgspec import Struct

from swarmlet.cluster.pki.peer_tls import load_chain_from_memory
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import is_ip_address

ServerKey = RSAPrivateKey | EllipticCurvePrivateKey
"""The only key types that browsers accept."""


class CertificateRefused(SwarmletError):
    """A certificate or private key is invalid or unusable for TLS."""


class CertificateChain(Struct, frozen=True):
    """A validated TLS server certificate chain."""

    pem: str
    """Leaf certificate first, each followed by its issuer."""
    names: tuple[str, ...]
    issuer: str
    """Human-readable issuer name."""
    valid_from: float
    """Unix time."""
    expires_at: float


def generate_server_key() -> EllipticCurvePrivateKey:
    """Generate a P-256 key, whose handshakes cost a tenth as much as RSA's."""
    return generate_private_key(SECP256R1())


def key_pem(key: ServerKey) -> bytes:
    """Serialize a private key as unencrypted PKCS #8 PEM."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def parse_private_key(pem: bytes) -> ServerKey:
    """Parse an unencrypted RSA or ECDSA private key from PEM. Raises `CertificateRefused`."""
    try:
        key = load_pem_private_key(pem, None)
    except TypeError as error:
        raise CertificateRefused("the private key has a passphrase: remove it with `openssl pkey`") from error
    except ValueError as error:
        raise CertificateRefused("there is no private key: it begins with -----BEGIN PRIVATE KEY-----") from error
    if not isinstance(key, ServerKey):
        raise CertificateRefused("browsers don't support this type of private key: use ECDSA or RSA")
    return key


def parse_certificate_chain(certificates_pem: bytes, key: ServerKey) -> CertificateChain:
    """Validate PEM certificates against a private key and sort them into a chain. Raises `CertificateRefused`."""
    try:
        certificates = x509.load_pem_x509_certificates(certificates_pem)
    except ValueError as error:
        raise CertificateRefused("there is no certificate: it begins with -----BEGIN CERTIFICATE-----") from error

    leaf = next((certificate for certificate in certificates if certificate.public_key() == key.public_key()), None)
    if leaf is None:
        raise CertificateRefused("the private key does not match the certificate")
    names = _host_names(leaf)
    if not names:
        raise CertificateRefused("the certificate names no host (subjectAltName)")

    # Load the chain as a TLS server would, so that an unusable chain is refused now instead of failing when it is first
    # served.
    pem = b"".join(certificate.public_bytes(Encoding.PEM) for certificate in _sort_chain(leaf, certificates))
    try:
        load_chain_from_memory(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), pem + key_pem(key))
    except ssl.SSLError as error:
        raise CertificateRefused(f"the certificate can't be served: {error.reason or error}") from error

    valid_from = leaf.not_valid_before_utc.timestamp()
    expires_at = leaf.not_valid_after_utc.timestamp()
    return CertificateChain(pem.decode(), names, _issuer(leaf), valid_from, expires_at)


def _host_names(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return a certificate's DNS names in lower case, without duplicates."""
    try:
        alt_names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    return tuple(dict.fromkeys(name.lower() for name in alt_names.get_values_for_type(x509.DNSName)))


def _sort_chain(leaf: x509.Certificate, certificates: list[x509.Certificate]) -> list[x509.Certificate]:
    """Sort certificates from leaf to issuer, omitting the root, which clients already have."""
    # Roots are self-signed, so comparing subject and issuer leaves them out.
    unplaced_by_subject = {
        certificate.subject: certificate for certificate in certificates if certificate.subject != certificate.issuer
    }
    # Follow the issuer names upwards. Each certificate is popped when used, so a cycle of issuers ends too.
    chain = [leaf]
    while (issuer := unplaced_by_subject.pop(chain[-1].issuer, None)) is not None:
        chain.append(issuer)
    return chain


def _issuer(certificate: x509.Certificate) -> str:
    """Return a display name for the issuer, such as `Let's Encrypt R11`."""
    names = certificate.issuer
    parts = (names.get_attributes_for_oid(oid) for oid in (NameOID.ORGANIZATION_NAME, NameOID.COMMON_NAME))
    return " ".join(str(attributes[0].value) for attributes in parts if attributes)


def build_subject_alt_names(hosts: Iterable[str]) -> x509.SubjectAlternativeName:
    """Build a subjectAltName extension from host names and IP addresses."""
    return x509.SubjectAlternativeName(
        [x509.IPAddress(ip_address(host)) if is_ip_address(host) else x509.DNSName(host) for host in hosts]
    )


def create_signing_request(hosts: Iterable[str], key: ServerKey) -> bytes:
    """Create a PKCS #10 certificate signing request in DER."""
    request = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name([]))
        .add_extension(build_subject_alt_names(hosts), critical=False)
    )
    return request.sign(key, SHA256()).public_bytes(Encoding.DER)


def acme_renewal_id(chain_pem: str) -> str:
    """Return a certificate's ID for ACME renewal information (RFC 9773, 4.1), or an empty string if it has none."""
    certificate = x509.load_pem_x509_certificate(chain_pem.encode())
    try:
        issuer_key_id = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier
    except x509.ExtensionNotFound:
        issuer_key_id = None
    number = certificate.serial_number
    serial = number.to_bytes(number.bit_length() // 8 + 1)  # DER integers need a sign bit
    return f"{base64_url(issuer_key_id)}.{base64_url(serial)}" if issuer_key_id else ""


def base64_url(data: bytes) -> str:
    """Encode as base64url without padding, as in JOSE (RFC 7515, 2)."""
    return urlsafe_b64encode(data).decode().rstrip("=")
