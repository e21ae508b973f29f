"""Parsing of OCI and Docker (schema 2) manifests, indexes and image configurations.

A document that an engine could read differently is rejected, since its unchecked reading might name another stack's
layers: duplicate keys, keys in another case (Go's JSON decoder ignores case), or both `layers` and `manifests`
(CVE-2021-41190). So is a blob with `urls`, which an engine would fetch from any address that its host can reach.
"""

import hashlib
import json
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct

from swarmlet.errors import quote_for_message
from swarmlet.features.images.catalog.errors import CatalogError, ErrorCode
from swarmlet.model.image_reference import DIGEST_PATTERN
from swarmlet.model.images import DOCKER_CONFIG, DOCKER_MANIFEST, MANIFEST_BYTES_MAX, ImageDescriptor, ImageManifest

OCI_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
OCI_INDEX = "application/vnd.oci.image.index.v1+json"
DOCKER_INDEX = "application/vnd.docker.distribution.manifest.list.v2+json"
INDEX_TYPES = (OCI_INDEX, DOCKER_INDEX)
MANIFEST_TYPES = (OCI_MANIFEST, DOCKER_MANIFEST, *INDEX_TYPES)
IMAGE_CONFIG_TYPES = ("application/vnd.oci.image.config.v1+json", DOCKER_CONFIG)
CONFIG_BYTES_MAX = 4 * 1024 * 1024
"""The size of the largest image configuration that is read for its platform."""
DESCRIPTORS_MAX = 1_000
ANNOTATION_CHARS_MAX = 16 * 1024
"""The limit on the annotations of a manifest with a subject, which are recorded in the cluster state."""

_Token = Annotated[str, Meta(pattern=r"\A[!-~]*\Z", max_length=255)]
"""Printable ASCII without spaces."""
_PLATFORM_KEYS = ("platform", "os", "architecture", "variant")
_CHECKED_KEYS = {
    key.casefold(): key for key in ("mediaType", "config", "layers", "manifests", "digest", "urls", *_PLATFORM_KEYS)
}
"""The correct spelling of each security-relevant key, by its case-folded form."""


class _Platform(Struct):
    """The platform of an index's entry or of an image's configuration."""

    os: _Token = ""
    architecture: _Token = ""
    variant: _Token | None = ""

    def __str__(self) -> str:
        parts = filter(None, (self.os, self.architecture, self.variant))
        return "/".join(parts) if self.os and self.architecture else ""


class _Descriptor(Struct, rename="camel"):
    """An OCI descriptor: a reference to a blob or to another manifest."""

    digest: Annotated[str, Meta(pattern=rf"\A{DIGEST_PATTERN}\Z")]
    size: Annotated[int, Meta(ge=0, le=2**62)]
    media_type: _Token = ""
    platform: _Platform | None = None

    def to_record(self) -> ImageDescriptor:
        return ImageDescriptor(digest=self.digest, size_bytes=self.size, platform=str(self.platform or ""))


class _Document(Struct, rename="camel"):
    """The JSON of an image manifest (`config` and `layers`) or of an index (`manifests`)."""

    schema_version: Annotated[int, Meta(ge=2, le=2)]
    media_type: _Token = ""
    artifact_type: _Token = ""
    config: _Descriptor | None = None
    layers: Annotated[list[_Descriptor], Meta(max_length=DESCRIPTORS_MAX)] | None = None
    manifests: Annotated[list[_Descriptor], Meta(max_length=DESCRIPTORS_MAX)] | None = None
    subject: _Descriptor | None = None
    annotations: dict[str, str] | None = None


def compute_digest(content: bytes) -> str:
    """Return the `sha256:…` digest of some content."""
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def parse_manifest(repository: str, content: bytes, content_type: str, now: float) -> ImageManifest:
    """Return the record of a manifest or an index. Its `platform` is empty: see `config_of` and `with_platform`.

    Args:
        content_type: The type that it was sent with. Ignored unless it is a manifest type.

    Raises:
        CatalogError: If it is malformed, ambiguous or too large.
    """
    if len(content) > MANIFEST_BYTES_MAX:
        raise manifest_too_large()
    document = _decode(content)

    # The document's own `mediaType` is optional. Without it, the header or else the document's shape decides.
    sent_as = content_type if content_type in MANIFEST_TYPES else ""
    media_type = document.media_type or sent_as or (OCI_MANIFEST if document.config else OCI_INDEX)
    if media_type not in MANIFEST_TYPES:
        raise _invalid(f"the media type {quote_for_message(media_type)} is not supported")
    if sent_as not in ("", media_type):
        raise _invalid(f"its mediaType is {media_type}, but it was sent as {sent_as}")

    if media_type in INDEX_TYPES:
        if document.config or document.layers:
            raise _invalid("an index must have neither 'config' nor 'layers'")
    elif document.config is None or document.manifests:
        raise _invalid("an image manifest must have 'config', and no 'manifests'")

    # Annotations are recorded only for a manifest with a subject (a referrer), since the referrers API lists them.
    annotations = (document.annotations or {}) if document.subject else {}
    if sum(len(key) + len(value) for key, value in annotations.items()) > ANNOTATION_CHARS_MAX:
        raise _invalid(f"a manifest with a subject may have {ANNOTATION_CHARS_MAX} characters of annotations")

    # An artifact, such as a signature or an SBOM, has a subject or a configuration of another type.
    config = document.config
    # Docker 1.10 labeled image configurations `application/octet-stream`.
    legacy_config_types = ["application/octet-stream"] if media_type == DOCKER_MANIFEST else []
    config_types = (*IMAGE_CONFIG_TYPES, *legacy_config_types)
    is_artifact = config is not None and (document.subject is not None or config.media_type not in config_types)
    return ImageManifest(
        repository=repository,
        digest=compute_digest(content),
        media_type=media_type,
        size_bytes=len(content),
        created_at=now,
        blobs=tuple(blob.to_record() for blob in (config, *(document.layers or ())) if blob),
        children=tuple(child.to_record() for child in document.manifests or ()),
        subject=document.subject.digest if document.subject else "",
        artifact_type=document.artifact_type or (config.media_type if config and is_artifact else ""),
        annotations=annotations,
    )


def config_of(manifest: ImageManifest) -> ImageDescriptor | None:
    """Return the descriptor of an image's configuration, or None for an index, an artifact or an oversized one."""
    is_image = manifest.artifact_type in ("", *IMAGE_CONFIG_TYPES)
    # The first of a manifest's blobs is its configuration. An index has no blobs.
    if not manifest.blobs or not is_image or manifest.blobs[0].size_bytes > CONFIG_BYTES_MAX:
        return None
    return manifest.blobs[0]


def with_platform(manifest: ImageManifest, config: bytes) -> ImageManifest:
    """Return the record with the platform from its configuration, or unchanged if that names none."""
    try:
        return manifest.model_copy(update={"platform": str(msgspec.json.decode(config, type=_Platform))})
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return manifest


def manifest_too_large() -> CatalogError:
    """Return the error for a manifest above `MANIFEST_BYTES_MAX`."""
    return CatalogError(ErrorCode.MANIFEST_INVALID, f"a manifest may have at most {MANIFEST_BYTES_MAX} bytes", 413)


def _decode(content: bytes) -> _Document:
    """Parse a manifest's JSON, and reject anything that a container engine might read differently."""
    try:
        raw_document = json.loads(content.decode(), object_pairs_hook=_reject_duplicates)
        document = msgspec.convert(raw_document, _Document)
        msgspec.json.encode(document.annotations)  # fails for lone surrogates, which the store cannot encode
    except (ValueError, msgspec.ValidationError, RecursionError) as error:
        raise _invalid(str(error)[:200]) from None

    # An engine would fetch `urls` from any address that its host can reach.
    descriptors = (
        raw_document.get("config") or {},
        *(raw_document.get("layers") or ()),
        *(raw_document.get("manifests") or ()),
    )
    if any(descriptor.get("urls") for descriptor in descriptors):
        raise _invalid("foreign layers, which have 'urls', are not supported")

    # Go's JSON decoder ignores case, so an engine would read a key that the checks here have overlooked.
    platforms = [descriptor.get("platform") or {} for descriptor in descriptors]
    for json_object in (raw_document, *descriptors, *platforms):
        for key in json_object:
            if (expected := _CHECKED_KEYS.get(key.casefold(), key)) != key:
                raise _invalid(f"the key {key!r} must be written {expected!r}")
    return document


def _reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    mapping = dict(pairs)
    if len(mapping) != len(pairs):
        raise ValueError("an object has the same key twice")
    return mapping


def _invalid(reason: str) -> CatalogError:
    return CatalogError(ErrorCode.MANIFEST_INVALID, f"the manifest is invalid: {reason}")
