"""The records of the cluster's image registry: blobs, manifests, tags and upstream logins.

The records describe content; the content itself, manifests included, is stored in files on the nodes.

Repositories have fully qualified names. `swarmlet.internal/STACK/NAME` holds pushed images and belongs to the stack.
Any other name, such as `docker.io/library/nginx`, caches an upstream repository.

Invariants:
- A manifest in a pushed repository is recorded only after all its blobs and child manifests are.
- Knowing a digest grants nothing: content is readable only through a repository that links to it.
- A transaction that makes content reachable includes `roots_changed()`, and garbage collection requires `ImageRoots`
  to be unchanged. So a collection never deletes content that became reachable after it was planned.

Source: the OCI image and distribution specifications, version 1.1.
"""

from typing import Annotated, Self

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import NodeId, StackName
from swarmlet.model.image_reference import DIGEST_PATTERN, ImageReference
from swarmlet.model.secrets import Ciphertext
from swarmlet.model.texts import EncryptedText, PublicKeyMaterial, PublicLocation, PublicName, PublicSetting
from swarmlet.model.transaction import Transaction, put

IMAGE_BLOBS = "image-blobs/"
IMAGE_MANIFESTS = "image-manifests/"
IMAGE_TAGS = "image-tags/"
SOURCE_TAG_PREFIX = "source-"
"""A build's tag goes on with hashes of its sources, which hyphens separate."""
IMAGE_PINS = "image-pins/"
IMAGE_ROOTS = "image-roots/"
REGISTRY_LOGINS = "registry-logins/"

CLUSTER_REGISTRY = "swarmlet.internal"
"""The registry name of pushed images in Compose files. It is never resolved in DNS."""
SYSTEM_NAMESPACE = f"{CLUSTER_REGISTRY}/swarmlet.system"
"""Holds the cluster's own artifacts. No stack name contains a dot."""
UNBUILT_DIGEST = "sha256:" + "0" * 64
"""In a dry run, a placeholder for the digest of an image that the real deploy would build."""
NO_BUILD_DIGEST = "sha256:" + "f" * 64
"""In place of a build's digest, says that a service with `build` runs its `image`, which a registry has."""
LOAD_REPOSITORY = f"{SYSTEM_NAMESPACE}/load"
"""The repository to which a client uploads the blobs of an image archive.

The images may have upstream names, but clients cannot write to upstream repositories.
"""
DOCKER_MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
DOCKER_CONFIG = "application/vnd.docker.container.image.v1+json"
DOCKER_LAYER = "application/vnd.docker.image.rootfs.diff.tar.gzip"
MANIFEST_BYTES_MAX = 4 * 1024 * 1024
PUSHED_COPIES = 2

Digest = Annotated[PublicName, Field(pattern=rf"^{DIGEST_PATTERN}$")]


class ImageBlob(StoredModel, key=IMAGE_BLOBS + "{digest}"):
    """A stored file: a layer, a configuration or the content of a manifest."""

    digest: Digest
    size_bytes: int = Field(ge=0)
    holders: tuple[NodeId, ...] = ()
    """The nodes that have verified and synced a copy, and must keep it. Other nodes may cache one."""
    uploads: dict[PublicLocation, float] = Field(default_factory=dict)
    """When the blob was uploaded or mounted, by repository.

    This makes it readable through that repository until a manifest there refers to it.
    """
    copies: int = PUSHED_COPIES
    """How many nodes should hold it.

    A blob that was never pushed needs only one, since the upstream registry has it.
    """
    is_upstream: bool = False
    """Whether an upstream registry has delivered this blob.

    Until then it stays private to the repositories that it was pushed to, even if an upstream manifest names its
    digest.
    """


class ImageDescriptor(FrozenModel):
    """A reference from a manifest to a blob or a child manifest."""

    digest: Digest
    size_bytes: int = Field(ge=0)
    platform: PublicSetting = ""
    """`OS/ARCHITECTURE[/VARIANT]`, for a child of an index."""


class ImageSignature(FrozenModel):
    """A cosign signature with the content that it signs, both in Base64. It can be verified without a registry."""

    payload: PublicKeyMaterial
    signature: PublicKeyMaterial


class ImageManifest(StoredModel, key=IMAGE_MANIFESTS + "{repository}@{digest}"):
    """An image manifest, an index or an artifact in one repository."""

    repository: PublicLocation
    digest: Digest
    media_type: PublicSetting
    size_bytes: int = Field(ge=0)
    created_at: float
    """When it was pushed or fetched, in seconds since the Unix epoch."""
    blobs: tuple[ImageDescriptor, ...] = ()
    """The configuration, followed by the layers. Empty for an index."""
    children: tuple[ImageDescriptor, ...] = ()
    """The manifests of an index."""
    platform: PublicSetting = ""
    """`OS/ARCHITECTURE[/VARIANT]` from the image's configuration. Empty for an index or an artifact."""
    subject: PublicName = ""
    """The digest of the manifest that this one refers to, as a signature or an SBOM does."""
    artifact_type: PublicSetting = ""
    annotations: dict[PublicName, EncryptedText] = Field(default_factory=dict)
    """Recorded only if it has a subject, because the referrers API lists them."""
    signatures: tuple[ImageSignature, ...] = ()
    """The signatures that admission has accepted. Each node verifies them again."""
    was_loaded: bool = False
    """The image was loaded from an archive under an upstream name. It is backed up even after its tag has moved."""
    pulled_digests: tuple[Digest, ...] = ()
    """For an adopted image, the digests under which Docker had it from this repository. An export changes the digest.

    A loaded image without any may have been built locally, so its name says nothing about a registry.
    """

    @property
    def links(self) -> frozenset[tuple[str, str]]:
        """A (repository, digest) pair for the manifest itself and for each blob and child manifest that it names."""
        digests = (self.digest, *(part.digest for part in (*self.blobs, *self.children)))
        return frozenset((self.repository, digest) for digest in digests)


class ImageTag(StoredModel, key=IMAGE_TAGS + "{repository}:{tag}"):
    """The binding of a tag to a manifest of the same repository."""

    repository: PublicLocation
    tag: PublicLocation
    digest: Digest
    updated_at: float
    is_loaded: bool = False
    """The tag was loaded from an archive under an upstream name.

    It is kept, replicated and backed up like a pushed image.
    """


class ImagePin(StoredModel, key=IMAGE_PINS + "{stack}/{repository}:{tag}"):
    """The digest that an upstream tag means for one stack. It lasts as long as the cluster has that image."""

    stack: StackName
    repository: PublicLocation
    tag: PublicLocation
    digest: Digest
    pulled_at: float
    """The start of the interval of a periodic `pull_policy`, in seconds since the Unix epoch."""
    is_pending: bool = False
    """`image pull` has set the digest since the stack's last deploy, so it overrides that of the deployed services."""

    @classmethod
    def of(cls, stack: StackName, image: ImageReference, pulled_at: float) -> Self:
        """Return a stack's record for an image that has a tag and a digest."""
        return cls(stack=stack, repository=image.repository, tag=image.tag, digest=image.digest, pulled_at=pulled_at)


class ImageRoots(StoredModel, key=IMAGE_ROOTS + "lock"):
    """An empty object whose revision changes whenever content becomes reachable.

    A garbage collection commits only if this revision is unchanged, so it spares content that has just come into use.
    """


class RegistryLogin(StoredModel, key=REGISTRY_LOGINS + "{registry}"):
    """The cluster's credentials for an upstream registry."""

    registry: PublicLocation
    username: EncryptedText
    password: Ciphertext


def roots_changed() -> Transaction:
    """Return the write that invalidates garbage collections planned before it. It conflicts with nothing else."""
    roots = ImageRoots()
    return Transaction((), (put(roots.key, roots),))


def is_pushed(repository: str) -> bool:
    """Return whether a repository is in the cluster's own registry, rather than a cache of an upstream one."""
    return repository.startswith(f"{CLUSTER_REGISTRY}/")


def owning_stack(repository: str) -> StackName | None:
    """Return the stack that owns a repository, or None if it belongs to the cluster (upstream and system)."""
    if not is_pushed(repository) or f"{repository}/".startswith(f"{SYSTEM_NAMESPACE}/"):
        return None
    return StackName(repository.split("/")[1])  # a pushed repository is named REGISTRY/STACK/NAME
