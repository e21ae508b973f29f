"""What people import and authorities give is put in order, or refused with what is wrong."""

import datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
)

from swarmlet.cluster.pki.host_certificates import (
    CertificateRefused,
    key_pem,
    new_key,
    read_chain,
    read_key,
    renewal_id,
    signing_request,
)
from swarmlet.network.certificates.host_authority import HostAuthority, new_authority

NOW = datetime.datetime(2026, 3, 1, tzinfo=datetime.UTC).timestamp()
ROOT, ROOT_KEY = new_authority("test")
SIGNED = HostAuthority(ROOT, ROOT_KEY).sign(["shop.example.org", "*.shop.example.org"], NOW)


def test_a_certificate_is_read_whatever_the_order_and_without_its_root() -> None:
    chain = read_chain(ROOT.encode() + SIGNED, read_key(SIGNED))

    assert chain.names == ("shop.example.org", "*.shop.example.org")
    assert chain.issuer == "swarmlet cluster test"
    assert chain.begins_at < NOW < chain.ends_at
    assert len(x509.load_pem_x509_certificates(chain.pem.encode())) == 1


def test_what_is_of_no_use_is_refused_in_words_that_help() -> None:
    other, locked = new_key(), new_key().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x"))
    modern = Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    with pytest.raises(CertificateRefused, match="the private key is not the certificate's"):
        read_chain(SIGNED, other)
    with pytest.raises(CertificateRefused, match="there is no certificate"):
        read_chain(b"what is this", other)
    with pytest.raises(CertificateRefused, match="names no host"):
        read_chain(ROOT.encode(), read_key(ROOT_KEY))
    for text, said in ((b"", "there is no private key"), (locked, "has a passphrase"), (modern, "use ECDSA or RSA")):
        with pytest.raises(CertificateRefused, match=said):
            read_key(text)


def test_a_request_names_all_hosts() -> None:
    request = x509.load_der_x509_csr(signing_request(["a.example.org", "b.example.org"], new_key()))

    named = request.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert named.get_values_for_type(x509.DNSName) == ["a.example.org", "b.example.org"]


def test_a_renewal_is_asked_about_as_the_standard_has_it() -> None:
    # RFC 9773, appendix A.
    pem = """-----BEGIN CERTIFICATE-----
MIIBQzCB66ADAgECAgUAh2VDITAKBggqhkjOPQQDAjAVMRMwEQYDVQQDEwpFeGFt
cGxlIENBMCIYDzAwMDEwMTAxMDAwMDAwWhgPMDAwMTAxMDEwMDAwMDBaMBYxFDAS
BgNVBAMTC2V4YW1wbGUuY29tMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEeBZu
7cbpAYNXZLbbh8rNIzuOoqOOtmxA1v7cRm//AwyMwWxyHz4zfwmBhcSrf47NUAFf
qzLQ2PPQxdTXREYEnKMjMCEwHwYDVR0jBBgwFoAUaYhba4dGQEHhs3uEe6CuLN4B
yNQwCgYIKoZIzj0EAwIDRwAwRAIge09+S5TZAlw5tgtiVvuERV6cT4mfutXIlwTb
+FYN/8oCIClDsqBklhB9KAelFiYt9+6FDj3z4KGVelYM5MdsO3pK
-----END CERTIFICATE-----"""

    assert renewal_id(pem) == "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE"


def test_keys_are_kept_without_a_passphrase() -> None:
    key = new_key()

    assert read_key(key_pem(key)).public_key() == key.public_key()
