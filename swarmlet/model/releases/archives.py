"""The record of the release archives that the cluster stores. The archives themselves are blobs in the registry."""

from typing import Annotated

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.images import SYSTEM_NAMESPACE
from swarmlet.model.texts import PublicName, PublicSetting

RELEASES = "releases/"
RELEASE_REPOSITORY = f"{SYSTEM_NAMESPACE}/releases"
RELEASE_BYTES_MAX = 1 << 30
ReleaseDigest = Annotated[PublicName, Field(pattern="^[0-9a-f]{64}$")]
"""An archive's SHA-256, in hexadecimal."""


class StoredRelease(FrozenModel):
    """A release archive that was uploaded and validated."""

    digest: ReleaseDigest
    size_bytes: int
    id: PublicName
    """The name of its directory on a host. Archives of the same code for different targets share it."""
    version: PublicName
    feature_level: int
    targets: tuple[tuple[PublicSetting, PublicSetting], ...]
    """Pairs of a Python version and an architecture."""
    manifest: PublicName
    """The digest of the artifact manifest that protects the archive from garbage collection."""


class ClusterReleases(StoredModel, key=RELEASES + "cluster"):
    """The releases that the cluster keeps. Each field that is set has a tag of its name in `RELEASE_REPOSITORY`."""

    current: StoredRelease | None = None
    """The release that new hosts install."""
    previous: StoredRelease | None = None
    target: StoredRelease | None = None
    """The release that an upgrade installs."""
    uploaded: StoredRelease | None = None
    """The latest upload."""
