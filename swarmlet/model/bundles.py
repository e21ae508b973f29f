"""Bundles: the files and directories of a Compose project that a deploy sends because services mount them.

A bundle is a `Listing` and the contents of its files, cut into encrypted chunks in the cluster's registry
(`features.images.bundles`). Raft holds only the `BundleIndex` with the chunks' keys, as the value of one of the stack's
configs.
"""

import hashlib
from enum import StrEnum
from typing import Annotated, NamedTuple, Self

from msgspec import Meta, Struct
from pydantic import Field

from swarmlet.model.frozen import FrozenModel
from swarmlet.model.images import CLUSTER_REGISTRY, Digest
from swarmlet.model.secrets import StoredBundle

BUNDLE_BYTES_MAX = 100 << 20
STACK_BUNDLES_BYTES_MAX = 256 << 20
"""This limit and the previous one count the unpacked size in whole blocks, so they also limit the number of files."""
BLOCK_BYTES = 4096
ENTRIES_MAX = BUNDLE_BYTES_MAX // BLOCK_BYTES
SHORT_HASH_CHARACTERS = 16
BUNDLE_DEPTH_MAX = 32
PATH_BYTES_MAX = 1024
BUNDLE_NAME_MARK = ":path~"
"""A bundle is stored as a config named after its stack and this mark. Users' names cannot contain `~`."""
SINGLE_FILE = "file"
"""A single mounted file is bundled as a directory that contains the file under this name."""
COMMITTED_ROLE = "committed"
"""Begins the `BundleRequest.key` for the part of a directory that Git has."""
EMPTY_FILE = f"file:{hashlib.sha256().hexdigest()}"
"""The `Entry.signature` of a file without content."""

# The prefixes of `Entry.signature`. For a file the SHA-256 of its content follows, and for a link its target.
DIRECTORY = "directory"
FILE = "file:"
LINK = "link:"


Key = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
"""32 bytes in hexadecimal."""
_Id = Annotated[int, Meta(ge=0, lt=2**32 - 1)]


class PathKind(StrEnum):
    """What the client found at a relative path."""

    MISSING = "missing"
    FILE = "file"
    EMPTY_DIRECTORY = "empty-directory"
    DIRECTORY = "directory"
    SPECIAL = "special"
    """A socket, pipe or device."""
    OUTSIDE = "outside"
    """A symbolic link leads from the path out of the project."""


class OriginKind(StrEnum):
    """The kind of directory from which a bundle was sent."""

    DIRECTORY = "directory"
    """A directory outside any Git work tree."""
    WORK_TREE = "work-tree"
    COMMIT = "commit"
    """The cluster's own checkout of a commit, in which every file is tracked."""
    UNKNOWN = "unknown"
    """Git could not be asked, because it is missing or refuses the repository."""


class BundleOrigin(Struct, frozen=True):
    """The source of a bundle, which decides who may delete its files (`features.volumes.core.removals`)."""

    kind: OriginKind = OriginKind.UNKNOWN
    directory: Annotated[str, Meta(max_length=64)] = ""
    """A hash that identifies the machine and the project's directory. If empty, it matches no other origin."""


class BundleRequest(NamedTuple):
    """The Compose parser's request for the content of a relative path."""

    path: str
    is_seed: bool
    """Whether the path provides the initial content of a writable volume, rather than being mounted read-only."""
    excluded: tuple[str, ...] = ()
    """Relative paths below `path` that are volumes of their own."""
    is_committed_only: bool = False
    """Whether only the files that Git has are wanted, as for an adopted volume."""

    @property
    def only_committed(self) -> "BundleRequest":
        """The request for the part of this seed that Git has."""
        return self._replace(is_committed_only=True)

    @property
    def key(self) -> str:
        """The request as a mapping key. No path contains NUL."""
        seed_role = COMMITTED_ROLE if self.is_committed_only else "seed"
        return "\0".join((seed_role if self.is_seed else "config", self.path, *self.excluded))

    @classmethod
    def from_key(cls, key: str) -> "BundleRequest":
        """Parse a `key`."""
        role, path, *excluded = key.split("\0")
        return cls(path, role in ("seed", COMMITTED_ROLE), tuple(excluded), role == COMMITTED_ROLE)


class Entry(Struct, frozen=True, array_like=True):
    """A file, directory or symbolic link in a bundle."""

    path: Annotated[str, Meta(max_length=PATH_BYTES_MAX)]
    """Empty for the bundle's root."""
    signature: Annotated[str, Meta(pattern=rf"\A({DIRECTORY}|{FILE}[0-9a-f]{{64}}|{LINK}[^\x00]+)\Z")]
    """The entry's type and content, for comparison: `directory`, `file:SHA256` or `link:TARGET`."""
    size_bytes: Annotated[int, Meta(ge=0)]
    mode: Annotated[int, Meta(ge=0, le=0o3777)]
    uid: _Id | None
    gid: _Id | None
    """A `uid` or `gid` of None means the deploying user's, so that one checkout gives the same bundle for everyone."""
    mtime_ns: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    is_database: bool = False
    """The file belongs to a database, whose files must never be mixed with those of another copy of it."""
    is_tracked: bool = False
    """Git has the file with this content, or tracks a file below the directory."""

    @property
    def identity(self) -> str:
        """The entry's type and path, which an edit leaves the same."""
        return f"{self.signature.partition(':')[0]}:{self.path}"

    @property
    def short_hash(self) -> str:
        """The hash of `identity` in an `Outline`."""
        return _shorten_hash(self.identity)

    @property
    def content_hash(self) -> str:
        """The hash of the path and the signature in an `Outline`."""
        return hash_content(self.path, self.signature)

    @property
    def disk_bytes(self) -> int:
        """The space that the entry takes when it is unpacked."""
        block_count = (self.size_bytes + BLOCK_BYTES - 1) // BLOCK_BYTES
        return max(1, block_count) * BLOCK_BYTES

    def resolve_owner(self, deployer: tuple[int, int]) -> tuple[int, int]:
        """Return the entry's user and group, given those of the deploying user."""
        deployer_uid, deployer_gid = deployer
        uid = deployer_uid if self.uid is None else self.uid
        gid = deployer_gid if self.gid is None else self.gid
        return uid, gid


class Listing(Struct, frozen=True):
    """The entries of a bundle, each after its parent. The contents of the files follow in the same order."""

    entries: Annotated[list[Entry], Meta(min_length=1, max_length=ENTRIES_MAX)]
    owner: tuple[_Id, _Id] | None = None
    """The deploying user and group. None if the files came from a system whose owners mean nothing in a container."""
    origin: BundleOrigin = BundleOrigin()
    """Like `Entry.is_tracked`, it is recorded only for the content of a volume."""


class Outline(FrozenModel):
    """What an agent must know of a listing that is not uploaded yet, to tell which files its deploy would destroy."""

    origin_kind: OriginKind
    directory: str = Field(max_length=64)
    """These two are the listing's `BundleOrigin`."""
    hashes: str = Field(max_length=ENTRIES_MAX * SHORT_HASH_CHARACTERS, repr=False)
    """The concatenated `Entry.short_hash` of all entries."""
    content_hashes: str = Field(default="", max_length=ENTRIES_MAX * SHORT_HASH_CHARACTERS, repr=False)
    """The same for `Entry.content_hash`. Empty from a client of the first release."""

    @classmethod
    def from_listing(cls, listing: Listing) -> Self:
        """Return the outline of a listing."""
        hashes = "".join(entry.short_hash for entry in listing.entries)
        content_hashes = "".join(entry.content_hash for entry in listing.entries)
        origin = listing.origin
        return cls(origin_kind=origin.kind, directory=origin.directory, hashes=hashes, content_hashes=content_hashes)

    @property
    def origin(self) -> BundleOrigin:
        """The listing's origin."""
        return BundleOrigin(self.origin_kind, self.directory)

    def unpack_hashes(self) -> set[str]:
        """Return the short hashes of the listing's entries."""
        return _split_hashes(self.hashes)

    def unpack_content_hashes(self) -> set[str]:
        """Return the content hashes of the listing's entries."""
        return _split_hashes(self.content_hashes)


class Chunk(FrozenModel):
    """An encrypted part of a bundle."""

    digest: Digest
    key: Key = Field(repr=False)


class BundleIndex(FrozenModel):
    """All that a node needs to read an uploaded bundle."""

    manifest: Digest
    """The digest of the OCI manifest that lists the chunks, so that the registry does not garbage-collect them."""
    salt: Key = Field(repr=False)
    """The secret from which the chunks' keys are derived.

    Later deploys of a path reuse it, so that unchanged chunks encrypt the same and are not sent again.
    """
    # The chunks of the `Listing`, which names the bundle's entries, and those of the files' contents.
    listing: tuple[Chunk, ...] = Field(max_length=2)
    contents: tuple[Chunk, ...] = Field(default=(), max_length=500)
    repository: str = ""
    disk_bytes: int = 0
    file_count: int = 0
    """The agent, not the client, sets `repository`, `disk_bytes` and `file_count`.

    A node refuses a listing whose files are larger than `disk_bytes`.
    """

    @property
    def reference(self) -> StoredBundle:
        """The part of the index that is stored without encryption."""
        return StoredBundle(repository=self.repository, manifest=self.manifest, file_count=self.file_count)


class Bundle(FrozenModel):
    """A client's description of a relative path, or the reason why it cannot be sent."""

    fingerprint: Key | None = Field(default=None, repr=False)
    """Equal for equal contents. None if there is nothing to send."""
    first_fingerprint: Key | None = Field(default=None, repr=False)
    """The fingerprint of the same content if format version 1 has stored it (`migrations.v1.bundle_fingerprints`)."""
    file_count: int = Field(default=0, ge=0)
    """The number of files, without placeholders such as `.gitkeep`."""
    size_bytes: int = Field(default=0, ge=0)
    disk_bytes: int = Field(default=0, ge=0, le=BUNDLE_BYTES_MAX)
    database: str = Field(default="", max_length=PATH_BYTES_MAX)
    """The first path that belongs to a database, or `.` if all do."""
    index: BundleIndex | None = None
    """Set once the agent has asked for the content, and the client has uploaded it."""
    outline: Outline | None = None
    """Set for the content of a volume."""
    problem: str = Field(default="", max_length=5_000)

    def is_stored_as(self, fingerprint: str) -> bool:
        """Return whether the stored version with a fingerprint has this content."""
        return fingerprint in (self.fingerprint, self.first_fingerprint)

    def strip_for_storage(self) -> Self:
        """Return the description without the parts that belong to one request."""
        return self.model_copy(update={"index": None, "outline": None})


def hash_content(path: str, signature: str) -> str:
    """Return the `Entry.content_hash` of an entry with this path and signature."""
    return _shorten_hash(f"{path}\0{signature}")


def bundle_repository(stack: str) -> str:
    """Return the repository that holds the chunks of a stack's bundles."""
    return f"{CLUSTER_REGISTRY}/{stack}/swarmlet/relative-paths"


def is_bundle_repository(repository: str) -> bool:
    """Return whether a repository holds bundles rather than images."""
    stack = repository.removeprefix(f"{CLUSTER_REGISTRY}/").partition("/")[0]
    return repository == bundle_repository(stack)


def _shorten_hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:SHORT_HASH_CHARACTERS]


def _split_hashes(hashes: str) -> set[str]:
    starts = range(0, len(hashes), SHORT_HASH_CHARACTERS)
    return {hashes[start : start + SHORT_HASH_CHARACTERS] for start in starts}
