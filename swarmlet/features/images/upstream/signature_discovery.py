"""Find an image's cosign signatures in its repository. They are untrusted until `signing` has verified them.

Simple signatures are the layers of the tag `sha256-….sig`. Bundles are referrers, which a registry without the
referrers API lists in an index at the tag `sha256-…`. Signing an index covers its platforms, through their digests.
"""

import base64
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Annotated

import msgspec
from msgspec import Struct, field

from swarmlet.features.images.signing.signatures import ImageUnverified, encode_statement
from swarmlet.model.image_reference import DIGEST_PATTERN
from swarmlet.model.images import ImageSignature
from swarmlet.node.registries.errors import ImageNotFound, UpstreamError, UpstreamUnavailable

SIGNATURES_MAX = 32
"""Only this many signatures of each format are read, the last listed first."""
SIGNATURE_BYTES_MAX = 32 * 1024
PAYLOAD_TYPE = "application/vnd.dev.cosign.simplesigning.v1+json"
SIGNATURE_ANNOTATION = "dev.cosignproject.cosign/signature"
BUNDLE_TYPE = "application/vnd.dev.sigstore.bundle.v0.3+json"
_POSSIBLE_BUNDLE_TYPES = (BUNDLE_TYPE, "application/vnd.oci.empty.v1+json", "")
"""The artifact types that may mark a bundle. Without the referrers API, one may be listed as "empty" or untyped."""

Fetch = Callable[[str, str], Awaitable[bytes]]
"""Reads from one repository, given a kind (`manifests`, `blobs` or `referrers`) and a tag or digest."""


class _OciDescriptor(Struct, rename="camel"):
    digest: Annotated[str, msgspec.Meta(pattern=rf"\A{DIGEST_PATTERN}\Z")]
    size: int = 0
    media_type: str = ""
    artifact_type: str = ""
    annotations: dict[str, str] = field(default_factory=dict)


class _OciManifest(Struct):
    layers: tuple[_OciDescriptor, ...] | None = None
    manifests: tuple[_OciDescriptor, ...] | None = None


class _EnvelopeSignature(Struct):
    sig: str


class _Envelope(Struct):
    payload: bytes
    signatures: Annotated[list[_EnvelopeSignature], msgspec.Meta(min_length=1)]


class _Bundle(Struct, rename="camel"):
    dsse_envelope: _Envelope


async def find_signatures(fetch: Fetch, digest: str) -> list[ImageSignature]:
    """Return the signatures that are attached to a digest. Raises `UpstreamError` and `ImageUnverified`."""
    signatures = []
    for find_in_format in (_find_simple, _find_bundles):
        async for payload, signature in find_in_format(fetch, digest):
            if len(payload) + len(signature) <= SIGNATURE_BYTES_MAX:
                signatures.append(ImageSignature(payload=base64.b64encode(payload).decode(), signature=signature))
    return signatures


async def _find_simple(fetch: Fetch, digest: str) -> AsyncIterator[tuple[bytes, str]]:
    """Yield the payload and signature of each cosign "simple signing" layer at the tag `sha256-….sig`."""
    manifest = await _fetch_manifest(fetch, "manifests", f"{digest.replace(':', '-')}.sig")
    for layer in _select_layers(manifest, PAYLOAD_TYPE)[:SIGNATURES_MAX]:
        yield await _fetch_small(fetch, layer), layer.annotations.get(SIGNATURE_ANNOTATION, "")


async def _find_bundles(fetch: Fetch, digest: str) -> AsyncIterator[tuple[bytes, str]]:
    """Yield the signed bytes and the signature of each Sigstore bundle that refers to a digest."""
    try:
        index = await _fetch_manifest(fetch, "referrers", digest)
    except UpstreamUnavailable:
        raise  # an outage must not be mistaken for a missing referrers API below
    except (UpstreamError, ImageUnverified):  # registries without this API respond in many ways
        index = _OciManifest()
    # Without the referrers API, the referrers are listed in an index at the tag `sha256-…`.
    if not index.manifests:
        index = await _fetch_manifest(fetch, "manifests", digest.replace(":", "-"))

    referrers = [entry for entry in reversed(index.manifests or ()) if entry.artifact_type in _POSSIBLE_BUNDLE_TYPES]
    for referrer in referrers[:SIGNATURES_MAX]:
        manifest = await _fetch_manifest(fetch, "manifests", referrer.digest)
        for layer in _select_layers(manifest, BUNDLE_TYPE)[:1]:  # at most one bundle is read per referrer
            with suppress(msgspec.DecodeError, ValueError, RecursionError):
                envelope = msgspec.json.decode(await _fetch_small(fetch, layer), type=_Bundle).dsse_envelope
                yield encode_statement(envelope.payload), envelope.signatures[0].sig


def _select_layers(manifest: _OciManifest, media_type: str) -> list[_OciDescriptor]:
    """Return a manifest's layers of one media type that are small enough for a signature, the last first."""
    layers = reversed(manifest.layers or ())
    return [layer for layer in layers if layer.media_type == media_type and layer.size <= SIGNATURE_BYTES_MAX]


async def _fetch_small(fetch: Fetch, layer: _OciDescriptor) -> bytes:
    """Return a layer's content, or b"" if it is missing or too large for a signature."""
    with suppress(ImageNotFound):
        content = await fetch("blobs", layer.digest)
        if len(content) <= SIGNATURE_BYTES_MAX:
            return content
    return b""


async def _fetch_manifest(fetch: Fetch, kind: str, name: str) -> _OciManifest:
    """Fetch and parse a manifest or an index. A missing one is returned as empty."""
    try:
        return msgspec.json.decode(await fetch(kind, name), type=_OciManifest)
    except ImageNotFound:
        return _OciManifest()
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise ImageUnverified("the registry returned a malformed signature manifest") from error
