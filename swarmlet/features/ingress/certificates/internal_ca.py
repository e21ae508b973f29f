"""The cluster's internal ingress CA for hosts without another certificate, and TLS-ALPN-01 challenge certificates.

- The CA is created once, and its key is stored encrypted. It is separate from the nodes' CA, whose rotation would
  otherwise invalidate the root that browsers were told to trust.
- It signs any name that a deployer routes. Clients should trust a copy of the root that has name constraints.
- Each agent signs its own host certificates, in memory.
"""

import datetime
import hashlib
from collections.abc import Sequence
from ipaddress import ip_network

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from swarmlet.cluster.pki.authority import VALID_FROM, VALID_UNTIL
from swarmlet.cluster.pki.host_certificates import (
    ServerKey,
    build_subject_alt_names,
    generate_server_key,
    key_pem,
    parse_private_key,
)

DAY = datetime.timedelta(days=1)
CERTIFICATE_LIFETIME = 397 * DAY
"""Browsers reject much longer lifetimes, though some exempt private CAs."""
COMMON_NAME_MAX = 64
ACME_IDENTIFIER = x509.ObjectIdentifier("1.3.6.1.5.5.7.1.31")
DIGEST_IN_DER = b"\x04\x20"
"""The DER header of a 32-byte octet string."""


def create_ingress_ca(cluster: str) -> tuple[str, bytes]:
    """Create a self-signed ingress CA and return its certificate and private key as PEM."""
    key = generate_server_key()
    name = _name(f"swarmlet cluster {cluster}")
    return _root_builder(name, key).sign(key, SHA256()).public_bytes(Encoding.PEM).decode(), key_pem(key)


class IngressCa:
    """The cluster's internal CA that signs server certificates for ingress hosts."""

    def __init__(self, certificate_pem: str, private_key_pem: bytes) -> None:
        self._name = x509.load_pem_x509_certificate(certificate_pem.encode()).subject
        self._key = parse_private_key(private_key_pem)

    def constrain_root(self, domains: Sequence[str]) -> str:
        """Return a copy of the root as PEM that is valid only for these domains and their subdomains.

        It has the root's name and key, so it verifies the same certificates (RFC 5280, 4.2.1.10).
        """
        all_ip_addresses = [x509.IPAddress(ip_network(cidr)) for cidr in ("0.0.0.0/0", "::/0")]
        dns_names = [x509.DNSName(domain) for domain in domains]
        constraints = x509.NameConstraints(permitted_subtrees=dns_names, excluded_subtrees=all_ip_addresses)
        root = _root_builder(self._name, self._key).add_extension(constraints, critical=True).sign(self._key, SHA256())
        return root.public_bytes(Encoding.PEM).decode()

    def issue_certificate(self, hosts: Sequence[str], now: float) -> bytes:
        """Issue a server certificate and return it with its key as PEM. It is backdated a day for clock skew."""
        key = generate_server_key()
        valid_from = datetime.datetime.fromtimestamp(now, datetime.UTC) - DAY
        certificate = (
            _builder(_name(hosts[0]), self._name, key, valid_from, valid_from + CERTIFICATE_LIFETIME)
            .add_extension(build_subject_alt_names(hosts), critical=False)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
            .sign(self._key, SHA256())
        )
        return certificate.public_bytes(Encoding.PEM) + key_pem(key)


def create_alpn_challenge_certificate(host: str, answer: str) -> bytes:
    """Create a TLS-ALPN-01 challenge certificate (RFC 8737, 3) and return it with its key as PEM."""
    key = generate_server_key()
    name = _name(host)
    proof = x509.UnrecognizedExtension(ACME_IDENTIFIER, DIGEST_IN_DER + hashlib.sha256(answer.encode()).digest())
    builder = _builder(name, name, key, VALID_FROM, VALID_UNTIL)
    certificate = (
        builder.add_extension(build_subject_alt_names([host]), critical=False)
        .add_extension(proof, critical=True)
        .sign(key, SHA256())
    )
    return certificate.public_bytes(Encoding.PEM) + key_pem(key)


def _root_builder(name: x509.Name, key: ServerKey) -> x509.CertificateBuilder:
    """Return a builder for the self-signed root certificate, which may sign server certificates but no other CA."""
    signing_only = x509.KeyUsage(
        digital_signature=False,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=True,
        crl_sign=True,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        _builder(name, name, key, VALID_FROM, VALID_UNTIL)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(signing_only, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ServerKey, valid_from: datetime.datetime, valid_until: datetime.datetime
) -> x509.CertificateBuilder:
    builder = x509.CertificateBuilder().subject_name(subject).issuer_name(issuer).public_key(key.public_key())
    return builder.serial_number(x509.random_serial_number()).not_valid_before(valid_from).not_valid_after(valid_until)


def _name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:COMMON_NAME_MAX])])
