"""Verification of cosign's ECDSA signatures, in both of its formats. No I/O.

- Simple signing (cosign 2, Podman) signs JSON that names a repository and a digest. Both must match, and so must the
  tag if the signer named one. A pushed image is signed under some node's address, so only its path is compared.
- A Sigstore bundle (cosign 3) signs an in-toto statement in a DSSE envelope, which names only the digest.

The signature is checked before the payload is parsed.

Sources: cosign's SIGNATURE_SPEC.md and BUNDLE_SPEC.md, containers-signature(5), the DSSE protocol.
"""

import base64
from collections.abc import Sequence
from typing import Literal

import msgspec
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec import Struct

from swarmlet.errors import SwarmletError, quote_for_message
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.images import ImageSignature, is_pushed

CURVE_HASHES = {"secp256r1": hashes.SHA256(), "secp384r1": hashes.SHA384(), "secp521r1": hashes.SHA512()}
_DSSE_PREFIX = b"DSSEv1 28 application/vnd.in-toto+json "
"""The start of the bytes that a DSSE signature covers: the version, and the payload's type with its length."""


class ImageUnverified(SwarmletError):
    """An image's signature could not be verified."""


class _SignedIdentity(Struct, rename="kebab", forbid_unknown_fields=True):
    docker_reference: str


class _SignedImage(Struct, rename="kebab", forbid_unknown_fields=True):
    docker_manifest_digest: str


class _CriticalClaims(Struct, forbid_unknown_fields=True):
    """The `critical` section of a simple signing payload. An unknown field in it makes the signature invalid."""

    type: Literal["cosign container image signature"]
    identity: _SignedIdentity
    image: _SignedImage


class _SignedPayload(Struct):
    critical: _CriticalClaims


class _StatementSubject(Struct):
    digest: dict[str, str]


class _Statement(Struct, rename="camel"):
    """The in-toto statement in a Sigstore bundle."""

    predicate_type: Literal["https://sigstore.dev/cosign/sign/v1"]
    """Attestations, such as an SBOM, have other types and do not approve an image."""
    subject: list[_StatementSubject]


def normalize_public_key(pem: str) -> str:
    """Normalize a PEM public key, so that equal keys have equal text. Raises `ImageUnverified`."""
    key = _load_public_key(pem)
    return key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()


def encode_statement(statement: bytes) -> bytes:
    """Return the bytes that the signature of a DSSE envelope covers."""
    return b"%b%d %b" % (_DSSE_PREFIX, len(statement), statement)


def select_signature(
    signatures: Sequence[ImageSignature], image: ImageReference, digest: str, keys: Sequence[str]
) -> tuple[str, ImageSignature]:
    """Return the first key that has signed an image, and its signature. Raises `ImageUnverified`.

    The keys are tried in their given order. A signature that is added with a later key therefore does not change the
    result. A changed result would replace the service's tasks.
    """
    reason = "no signature matches the key" if signatures else "the registry has no signature"
    for key in keys:
        for signature in signatures:
            payload = base64.b64decode(signature.payload)
            if not is_signed_by(key, payload, signature.signature):
                continue
            mismatch = describe_payload_mismatch(payload, image, digest)
            if not mismatch:
                return key, signature
            reason = mismatch
    raise ImageUnverified(reason)


def is_signed_by(key_pem: str, payload: bytes, signature_base64: str) -> bool:
    """Return whether the signature over the payload is valid for this public key."""
    key = _load_public_key(key_pem)
    for algorithm in (hashes.SHA256(), CURVE_HASHES[key.curve.name]):  # before version 3, cosign always used SHA-256
        try:
            key.verify(base64.b64decode(signature_base64, validate=True), payload, ec.ECDSA(algorithm))
        except (InvalidSignature, ValueError):
            continue
        return True
    return False


def describe_payload_mismatch(payload: bytes, image: ImageReference, digest: str) -> str:
    """Return why a signed payload does not match this image, or "" if it does."""
    try:
        if payload.startswith(_DSSE_PREFIX):
            _length, _, statement_json = payload.removeprefix(_DSSE_PREFIX).partition(b" ")
            statement = msgspec.json.decode(statement_json, type=_Statement)
            signed_digests = (f"sha256:{subject.digest.get('sha256')}" for subject in statement.subject)
            return "" if digest in signed_digests else "the signature is for another digest"
        claims = msgspec.json.decode(payload, type=_SignedPayload).critical
    except (msgspec.DecodeError, ValueError, RecursionError):
        return "the signed payload is not an image signature"

    name = claims.identity.docker_reference
    signed_name = ImageReference.parse(name)
    if claims.image.docker_manifest_digest != digest:
        return "the signature is for another digest"
    # A pushed image is signed under the address of some node, so its registry is not compared.
    is_same_registry = signed_name is not None and (
        signed_name.registry == image.registry or is_pushed(image.repository)
    )
    if signed_name is None or signed_name.path != image.path or not is_same_registry:
        return f"the signature is for another repository, {quote_for_message(name)}"
    if signed_name.tag and image.effective_tag and signed_name.tag != image.effective_tag:
        return f"the signature is for another tag, {quote_for_message(signed_name.tag)}"
    return ""


def _load_public_key(pem: str) -> ec.EllipticCurvePublicKey:
    try:
        key = serialization.load_pem_public_key(pem.encode())
    except (ValueError, UnsupportedAlgorithm):
        key = None
    if not isinstance(key, ec.EllipticCurvePublicKey) or key.curve.name not in CURVE_HASHES:
        raise ImageUnverified("not an ECDSA public key in PEM: use the cosign.pub from 'cosign generate-key-pair'")
    return key
