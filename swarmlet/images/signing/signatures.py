"""Cosign's simple signing: an ECDSA signature over a small JSON document that names an image and its digest. Pure.

The signature is checked before the document is parsed. The document must name this very digest and this repository,
so a signature can't be copied to another image, nor an image with its signature to another repository. Where the
signer named a tag, as Podman does, it can't be moved to another tag either.

Sources: cosign's SIGNATURE_SPEC.md, containers-signature(5). Decision record 0181.
"""

import base64
from typing import Literal

import msgspec
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from msgspec import Struct

from swarmlet.errors import SwarmletError, shown
from swarmlet.model.image_reference import ImageReference

CURVES = (ec.SECP256R1, ec.SECP384R1, ec.SECP521R1)


class ImageUnverified(SwarmletError):
    """Why nobody can tell that an image is signed."""


class _SignedIdentity(Struct, rename="kebab", forbid_unknown_fields=True):
    docker_reference: str


class _SignedImage(Struct, rename="kebab", forbid_unknown_fields=True):
    docker_manifest_digest: str


class _CriticalClaims(Struct, forbid_unknown_fields=True):
    type: Literal["cosign container image signature"]
    identity: _SignedIdentity
    image: _SignedImage


class _SignedPayload(Struct):
    critical: _CriticalClaims


def canonical_key(pem: str) -> str:
    """The same text for the same key. Raises `ImageUnverified`."""
    return _key(pem).public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo).decode()


def is_signed_by(key_pem: str, payload: bytes, signature_base64: str) -> bool:
    try:
        _key(key_pem).verify(base64.b64decode(signature_base64, validate=True), payload, ec.ECDSA(hashes.SHA256()))
    except (InvalidSignature, ValueError):
        return False
    return True


def mismatch(payload: bytes, image: ImageReference, digest: str) -> str:
    """Why a signed payload does not vouch for this image; empty where it does."""
    try:
        claims = msgspec.json.decode(payload, type=_SignedPayload).critical
    except (msgspec.DecodeError, ValueError, RecursionError):
        return "what the key signed is no image signature"
    name = claims.identity.docker_reference
    signed = ImageReference.parse(name)
    if claims.image.docker_manifest_digest != digest:
        return "the signature is for another digest"
    if signed is None or signed.repository != image.repository:
        return f"the signature is for another repository, {shown(name)}"
    if signed.tag and image.effective_tag and signed.tag != image.effective_tag:
        return f"the signature is for another tag, {shown(signed.tag)}"
    return ""


def _key(pem: str) -> ec.EllipticCurvePublicKey:
    try:
        key = serialization.load_pem_public_key(pem.encode())
    except (ValueError, UnsupportedAlgorithm):
        key = None
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, CURVES):
        raise ImageUnverified("this is no public ECDSA key as PEM: give the cosign.pub of 'cosign generate-key-pair'")
    return key
