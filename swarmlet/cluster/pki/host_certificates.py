"""Certificates of host names, as they come from people and from authorities; and what an authority is asked with."""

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

from swarmlet.cluster.pki.peer_tls import load_chain
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import is_ip_address

ServerKey = RSAPrivateKey | EllipticCurvePrivateKey
"""Browsers take certificates for no others."""


class CertificateRefused(SwarmletError):
    """A certificate or its key is of no use."""


class Chain(Struct, frozen=True):
    """A certificate that can be served."""

    pem: str
    """Its own first, then its issuer's, and so on."""
    names: tuple[str, ...]
    issuer: str
    """For people."""
    begins_at: float
    """Wall time."""
    ends_at: float


def new_key() -> EllipticCurvePrivateKey:
    """On P-256: a handshake costs a tenth of RSA's."""
    return generate_private_key(SECP256R1())


def key_pem(key: ServerKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def read_key(pem: bytes) -> ServerKey:
    """Raises `CertificateRefused`."""
    try:
        key = load_pem_private_key(pem, None)
    except TypeError as error:
        raise CertificateRefused("the private key has a passphrase: take it off with `openssl pkey`") from error
    except ValueError as error:
        raise CertificateRefused("there is no private key: it begins with -----BEGIN PRIVATE KEY-----") from error
    if not isinstance(key, ServerKey):
        raise CertificateRefused("the private key is of a kind that browsers don't take: use ECDSA or RSA")
    return key


def read_chain(certificates_pem: bytes, key: ServerKey) -> Chain:
    """The certificates may be in any order. Raises `CertificateRefused`."""
    try:
        found = x509.load_pem_x509_certificates(certificates_pem)
    except ValueError as error:
        raise CertificateRefused("there is no certificate: it begins with -----BEGIN CERTIFICATE-----") from error
    own = next((each for each in found if each.public_key() == key.public_key()), None)
    if own is None:
        raise CertificateRefused("the private key is not the certificate's")
    names = _host_names(own)
    if not names:
        raise CertificateRefused("the certificate names no host (subjectAltName)")
    pem = b"".join(each.public_bytes(Encoding.PEM) for each in _ordered(own, found))
    try:
        load_chain(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), pem + key_pem(key))
    except ssl.SSLError as error:
        raise CertificateRefused(f"the certificate can't be served: {error.reason or error}") from error
    begins_at, ends_at = own.not_valid_before_utc.timestamp(), own.not_valid_after_utc.timestamp()
    return Chain(pem.decode(), names, _issuer(own), begins_at, ends_at)


def _host_names(certificate: x509.Certificate) -> tuple[str, ...]:
    try:
        named = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    return tuple(dict.fromkeys(each.lower() for each in named.get_values_for_type(x509.DNSName)))


def _ordered(own: x509.Certificate, found: list[x509.Certificate]) -> list[x509.Certificate]:
    """Without the root, which whoever trusts it has."""
    others = {each.subject: each for each in found if each.subject != each.issuer}
    chain = [own]
    while (issuer := others.pop(chain[-1].issuer, None)) is not None:
        chain.append(issuer)
    return chain


def _issuer(certificate: x509.Certificate) -> str:
    """`Let's Encrypt R11`, say."""
    names = certificate.issuer
    parts = (names.get_attributes_for_oid(each) for each in (NameOID.ORGANIZATION_NAME, NameOID.COMMON_NAME))
    return " ".join(str(each[0].value) for each in parts if each)


def named(hosts: Iterable[str]) -> x509.SubjectAlternativeName:
    """Host names and addresses, as a certificate has them."""
    return x509.SubjectAlternativeName(
        [x509.IPAddress(ip_address(each)) if is_ip_address(each) else x509.DNSName(each) for each in hosts]
    )


def signing_request(hosts: Iterable[str], key: ServerKey) -> bytes:
    """PKCS #10, in DER."""
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).add_extension(named(hosts), False)
    return request.sign(key, SHA256()).public_bytes(Encoding.DER)


def renewal_id(chain_pem: str) -> str:
    """By which an authority is asked when to renew a certificate (RFC 9773, 4.1). Empty: it can't be."""
    certificate = x509.load_pem_x509_certificate(chain_pem.encode())
    try:
        issuer = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier
    except x509.ExtensionNotFound:
        issuer = None
    number = certificate.serial_number
    serial = number.to_bytes(number.bit_length() // 8 + 1)  # DER has room for a sign
    return f"{base64_url(issuer)}.{base64_url(serial)}" if issuer else ""


def base64_url(data: bytes) -> str:
    """Without its padding, as JOSE has it (RFC 7515, 2)."""
    return urlsafe_b64encode(data).decode().rstrip("=")
