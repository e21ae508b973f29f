"""Request and response models for images. Their content travels through the registry's routes, under `/v2/`."""

from swarmlet.api.schema import ApiModel


class ImageView(ApiModel):
    """A tag, or an image without a tag that a service refers to."""

    name: str
    """`REPOSITORY:TAG`, or `REPOSITORY@DIGEST` without a tag."""
    repository: str
    tag: str
    digest: str
    stack: str | None
    """None for the cached copy of an upstream image, and for the cluster's own artifacts."""
    updated_at: float


class PushResult(ApiModel):
    """A completed push."""

    image: str
    """`REPOSITORY:TAG@DIGEST`, as a Compose file can name it."""
    digest: str
    media_type: str
    manifest_bytes: int
    sent_bytes: int
