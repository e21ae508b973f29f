"""Request and response models for images. Their content travels through the registry's routes, under `/v2/`."""

from pydantic import Field

from swarmlet.api.schema import ApiModel, LossReport, RequestModel
from swarmlet.model.warnings import WarningText


class ImageView(ApiModel):
    """A tag, or an image without a tag that a service refers to."""

    name: str
    """`REPOSITORY:TAG`, or `REPOSITORY@DIGEST` without a tag."""
    repository: str
    tag: str
    digest: str
    stack: str | None
    """None for an upstream image, and for the cluster's own artifacts."""
    origin: str
    """`pushed`, `loaded` from an archive under an upstream name, or `cached` from an upstream registry."""
    size_bytes: int
    """Compressed, including the layers that it shares with other images."""
    platforms: list[str]
    copies: int
    """The available copies of its least replicated file."""
    used_by: list[str]
    """The services whose tasks or retained revisions name it."""
    problems: list[str]
    updated_at: float


class BlobView(ApiModel):
    """A configuration or a layer."""

    digest: str
    size_bytes: int
    nodes: list[str]
    """The nodes that must keep it. Others may have a cached copy."""


class ManifestView(ApiModel):
    """An image manifest, an index, or an artifact such as a signature or an SBOM."""

    digest: str
    media_type: str
    size_bytes: int
    tags: list[str]
    platform: str
    artifact_type: str
    subject: str
    """The digest of the manifest that an artifact is attached to."""
    children: list[str]
    blobs: list[BlobView]


class ImageDetails(ImageView):
    """An image with all its parts."""

    manifests: list[ManifestView]
    """The image's own manifest first, then those of its platforms and of the attached artifacts."""


class ImageTagRequest(RequestModel):
    """A request to give an image another name."""

    source: str
    target: str
    """`[swarmlet.internal/]STACK/NAME[:TAG]`."""


class ImagePruneRequest(RequestModel):
    """A request to delete the content that nothing refers to."""

    older_than_s: float = Field(default=3600.0, ge=0, allow_inf_nan=False)
    """Newer content is kept, because a push or deploy in progress may be about to use it."""


class ImagePruneReply(LossReport):
    """What a prune has deleted."""

    revision: int
    manifests: int
    size_bytes: int
    """The size of one copy. The nodes delete their files within minutes."""
    node_images: int = 0
    """The number of images that were removed from the nodes' container engines, including those of build steps."""
    warnings: list[WarningText] = Field(default_factory=list)


class ImageAvailability(ApiModel):
    """The result of looking for an image, with the cluster's logins and within the stack's allowed registries."""

    is_available: bool


class ImagePullRequest(RequestModel):
    """A request to fetch an image into the cluster."""

    name: str
    nodes: list[str] = Field(default=[], max_length=1000)
    """The nodes that should also have a copy."""


class ImagePullReply(ApiModel):
    """The progress of a pull. Repeat the request with `image` as its name until nothing is pending."""

    image: str
    """`REPOSITORY:TAG@DIGEST`."""
    pending_bytes: int
    """The size of the files that are still being copied, counted once per node."""
    warnings: list[WarningText]


class ImageLoadRequest(RequestModel):
    """A request to record manifests under an upstream name. Their files must be in `swarmlet.system/load`."""

    repository: str
    manifests: dict[str, str] = Field(max_length=200)
    """Media types, by digest."""
    tags: dict[str, str] = Field(max_length=200)
    """Digests, by tag."""
    pulled_digests: list[str] = Field(default_factory=list, max_length=200)
    """The digests under which the image was pulled from that repository, if it was. It then gets updates from there."""


class PushResult(ApiModel):
    """A completed push."""

    image: str
    """`REPOSITORY:TAG@DIGEST`, as a Compose file can name it."""
    digest: str
    media_type: str
    manifest_bytes: int
    sent_bytes: int
