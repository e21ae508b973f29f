"""Decides whether browsers trust the certificate of a host. Only Let's Encrypt's production CA is known to be trusted.

The node's own CA bundle is no evidence, because it may have a company's CA that the visitors' browsers lack.
"""

from typing import NamedTuple

from cryptography import x509

from swarmlet.model.certificates import Certificate, CertificateSource
from swarmlet.node.config.settings import LETS_ENCRYPT

LETS_ENCRYPT_STAGING = "https://acme-staging-v02.api.letsencrypt.org/directory"


class Trust(NamedTuple):
    """Whether browsers trust a certificate, and the sentence that says so."""

    is_trusted: bool | None
    """None if that depends on whether they trust its issuer."""
    text: str


def judge_trust(certificate: Certificate | None, now: float) -> Trust:
    """Return whether browsers trust the certificate that a host is served with. None stands for the internal CA's."""
    if certificate is None:
        return _distrust("comes from the cluster's own CA")
    if certificate.expires_at <= now:
        return _distrust("has expired")
    if certificate.directory == LETS_ENCRYPT:
        return Trust(True, "browsers trust its certificate from Let's Encrypt")
    if certificate.directory == LETS_ENCRYPT_STAGING:
        return _distrust("comes from Let's Encrypt's staging CA")
    if certificate.source is CertificateSource.IMPORTED:
        if _is_self_signed(certificate):
            return _distrust("is self-signed")
        if now < certificate.valid_from:
            return _distrust("is not valid yet")
    return Trust(None, f"browsers trust its certificate only if they trust its issuer, {certificate.issuer}")


def _distrust(cause: str) -> Trust:
    return Trust(False, f"browsers do not trust its certificate, which {cause}")


def _is_self_signed(certificate: Certificate) -> bool:
    leaf = x509.load_pem_x509_certificate(certificate.chain.encode())
    return leaf.issuer == leaf.subject
