"""Read the relative paths that a Compose project mounts, as bundles (see `model.bundles`).

A path that the Compose file names is read wherever it is, but never through a symbolic link that leaves the project: a
deploy must not upload files that its author cannot see in it. Links inside a directory stay links, as under Docker.
"""

import hashlib
import os
import stat
import sys
import zlib
from collections.abc import Container, Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from swarmlet._util import strict_paths
from swarmlet._util.no_follow import open_regular_file
from swarmlet.errors import ActionFailed
from swarmlet.features.projects.commands.origins import identify_directory, is_blob, list_blob_ids, list_tracked_paths
from swarmlet.features.volumes.storage.helper.merge import TEMPORARY_NAME, UNFINISHED_FILL_NAME
from swarmlet.migrations.v1.bundle_fingerprints import compute_first_fingerprint
from swarmlet.model import bundles
from swarmlet.model.bundles import Bundle, BundleOrigin, BundleRequest, Entry, Listing, OriginKind, Outline, PathKind
from swarmlet.model.database_files import DATABASE_MARKER, SQLITE_MAGIC
from swarmlet.model.quantities import format_size

CHUNK_BYTES_MIN = 256 << 10
CHUNK_BYTES_AVERAGE = 2 << 20
CACHE_DIRECTORY = "__pycache__"
"""Never sent: Python rewrites it all the time, both here and in the container, and can rebuild it."""
PLACEHOLDERS = (".gitkeep", ".keep", ".gitignore", ".DS_Store")
ELASTICSEARCH_MARKERS = frozenset({"node.lock", "_state"})
SQLITE_SUFFIXES = ("-wal", "-shm", "-journal")


class _CannotSend(Exception):
    """The reason why a path cannot be sent, as the end of a sentence about it."""


class _Tracking(NamedTuple):
    """What Git knows of a directory."""

    root: Path
    kind: OriginKind
    paths: Container[str] | None
    """The files that it tracks, and the directories that lead to them. None if that is everything."""
    blob_ids: dict[str, str]
    """The ids of the contents that it has for these files, by path."""

    def tracks(self, path: str) -> bool:
        """Return whether Git tracks a path, whatever its content."""
        return self.paths is None or path in self.paths


class ProjectPaths:
    """The files that a project's relative paths name. These start at the directory of its first Compose file."""

    def __init__(self, folder: Path, *, is_commit: bool = False) -> None:
        """`is_commit` says that the folder has exactly the files of a Git commit, although `.git` is gone."""
        self._is_commit = is_commit
        self._folder = Path(os.path.realpath(folder))
        self._user = (os.geteuid(), os.getegid()) if sys.platform == "linux" else None

    def find_kind(self, relative: str) -> PathKind:
        """Return what is at a relative path."""
        try:
            path = self._resolve(relative)
        except _CannotSend:
            return PathKind.OUTSIDE
        try:
            mode = path.stat().st_mode
            if stat.S_ISDIR(mode):
                return PathKind.DIRECTORY if any(path.iterdir()) else PathKind.EMPTY_DIRECTORY
        except FileNotFoundError:
            return PathKind.MISSING
        except OSError:
            # An unreadable path must not pass for a missing or empty one. `describe` reports the error later.
            return PathKind.DIRECTORY
        return PathKind.FILE if stat.S_ISREG(mode) else PathKind.SPECIAL

    def describe(self, key: str) -> Bundle:
        """Return the bundle for a `BundleRequest.key`, with only a `problem` if it cannot be sent."""
        bundle, _ = self.scan(BundleRequest.from_key(key))
        return bundle

    def scan(self, request: BundleRequest) -> tuple[Bundle, Listing]:
        """Return the description and the listing of a path. The listing is empty if there is nothing to send."""
        from swarmlet.features.images.bundles import LISTING_BYTES_MAX

        if request.is_seed and self.find_kind(request.path) is PathKind.MISSING:
            return Bundle(), Listing([])  # a seed is a writable volume's initial content, so the volume starts empty
        try:
            if request.is_committed_only:
                listing = compared_listing = self._list_committed(request)
            elif request.is_seed:
                listing, compared_listing = self._list_seed(request)
            else:
                listing = compared_listing = Listing(self._list_entries(request), self._user)
            if len(msgspec.msgpack.encode(listing)) > LISTING_BYTES_MAX:
                raise _CannotSend("has too many files with long names")
        except _CannotSend as error:
            # The message may contain a file name that is not valid UTF-8.
            return Bundle(problem=str(error).encode(errors="replace").decode()), Listing([])
        except UnicodeError:
            return Bundle(problem="has a file or link whose name is not UTF-8"), Listing([])
        except OSError as error:
            return Bundle(problem=f"cannot be read completely ({error.strerror})"), Listing([])
        outline = Outline.from_listing(listing) if request.is_seed else None
        bundle = _summarize(compared_listing, outline)
        if request.is_committed_only and not bundle.file_count:
            return Bundle(), Listing([])
        return bundle, listing

    def _list_seed(self, request: BundleRequest) -> tuple[Listing, Listing]:
        """Return the listing of a volume's directory, and a variant for its fingerprint.

        The listing marks the files whose content Git has. The variant marks all that Git tracks, so that committing an
        edit that is deployed already replaces no task.
        """
        root, *entries = self._list_entries(request)
        tracking = self._ask_git(request)
        origin = BundleOrigin(tracking.kind, "" if self._is_commit else identify_directory(self._folder))
        # The root is never deleted. Leaving it unmarked gives a commit and its work tree the same fingerprint.
        marked_by_name = [root]
        marked_by_content = [root]
        for entry in entries:
            marked_by_name.append(replace(entry, is_tracked=tracking.tracks(entry.path)))
            marked_by_content.append(replace(entry, is_tracked=self._is_in_git(entry, tracking)))
        return Listing(marked_by_content, self._user, origin), Listing(marked_by_name, self._user, origin)

    def _list_committed(self, request: BundleRequest) -> Listing:
        """Return the listing of the files that Git tracks. Raises `_CannotSend` unless they are as Git has them."""
        tracking = self._ask_git(request)
        if tracking.kind is OriginKind.UNKNOWN:
            raise _CannotSend("is in a work tree that Git cannot read")
        root, *entries = self._list_entries(request, tracking.paths)

        # A program may have changed or removed these files, and leaving one out would delete it from the volume.
        intact_paths = {entry.path for entry in entries if self._is_in_git(entry, tracking)}
        for path in sorted(tracking.blob_ids.keys() - intact_paths):
            if not _is_left_out(request, path):
                raise _CannotSend(f"has changes that Git lacks, as in {path}")
        marked_entries = [replace(entry, is_tracked=True) for entry in entries]
        # An origin without a directory may delete only what Git has.
        return Listing(list(map(_normalize_access, (root, *marked_entries))), None, BundleOrigin(tracking.kind))

    def _ask_git(self, request: BundleRequest) -> _Tracking:
        root = self._resolve(request.path)
        if self._is_commit:
            return _Tracking(root, OriginKind.COMMIT, None, {})
        kind, tracked_paths = list_tracked_paths(root)
        return _Tracking(root, kind, tracked_paths, list_blob_ids(root) if tracked_paths else {})

    def _is_in_git(self, entry: Entry, tracking: _Tracking) -> bool:
        """Return whether Git has an entry with its present content."""
        if self._is_commit:
            return True
        blob_id = tracking.blob_ids.get(entry.path)
        if entry.signature == bundles.DIRECTORY:
            return blob_id is None and tracking.tracks(entry.path)
        if blob_id is None:
            return False
        if entry.signature.startswith(bundles.LINK):
            return is_blob(os.fsencode(entry.signature.removeprefix(bundles.LINK)), blob_id)
        with open_regular_file(tracking.root / entry.path) as file:
            content = file.read(entry.size_bytes)
        is_as_listed = bundles.FILE + hashlib.sha256(content).hexdigest() == entry.signature
        return is_as_listed and is_blob(content, blob_id)

    def _read_file(self, request: BundleRequest, entry: Entry) -> bytes:
        """Return the content of a listed file. Raises `ActionFailed` unless it still matches its entry."""
        path = self._locate(request.path)
        try:
            root = self._resolve(request.path)
            path = root / entry.path if strict_paths.is_dir(root) else root
            with open_regular_file(path) as file:
                content = file.read(entry.size_bytes)
        except (OSError, _CannotSend):
            content = b""  # the comparison below then reports the file as changed
        if bundles.FILE + hashlib.sha256(content).hexdigest() != entry.signature:
            raise ActionFailed("FileChanged", f"{path} changed while it was being sent: stop its writer, and try again")
        return content

    def read_all(self, request: BundleRequest) -> tuple[Listing, dict[str, bytes]]:
        """Return the listing of a path, and the contents of its files by name."""
        _, listing = self.scan(request)
        contents = {}
        for entry in listing.entries:
            if entry.signature.startswith(bundles.FILE):
                contents[entry.path] = self._read_file(request, entry)
        return listing, contents

    def read_chunks(self, request: BundleRequest, listing: Listing) -> Iterator[bytes]:
        """Yield the contents of the listed files, in pieces of at most `CHUNK_BYTES_MAX`.

        Where a piece ends depends on the names and sizes of the files near it, so an edit changes only its own piece.
        """
        from swarmlet.features.images.bundles import CHUNK_BYTES_MAX

        pending = bytearray()
        for entry in listing.entries:
            if entry.size_bytes:
                pending += self._read_file(request, entry)
            # The name's hash acts as a repeatable random number. The chance that a piece ends after a file is then
            # proportional to its size, which gives one boundary per `CHUNK_BYTES_AVERAGE` on average.
            is_boundary = zlib.crc32(entry.path.encode()) % CHUNK_BYTES_AVERAGE < entry.size_bytes
            # At a boundary, a piece ends unless it would be too small. Elsewhere it ends only when it is full.
            piece_bytes_min = CHUNK_BYTES_MIN if is_boundary else CHUNK_BYTES_MAX
            while len(pending) >= piece_bytes_min:
                yield bytes(pending[:CHUNK_BYTES_MAX])
                del pending[:CHUNK_BYTES_MAX]
        if pending:
            yield bytes(pending)

    def _locate(self, relative: str) -> Path:
        return Path(os.path.normpath(self._folder / relative))

    def _resolve(self, relative: str) -> Path:
        """Return a path without links, so that its files can be opened without following any. Raises `_CannotSend`."""
        path = self._locate(relative)
        real_path = Path(os.path.realpath(path))
        # A path outside the project, such as `../shared`, is allowed only if no link leads away from it.
        if not (real_path.is_relative_to(self._folder) or real_path.is_relative_to(path)):
            raise _CannotSend("leads out of the project through a symbolic link")
        return real_path

    def _list_entries(self, request: BundleRequest, wanted_names: Container[str] | None = None) -> list[Entry]:
        """Walk a path, and return an entry for all or the wanted names, each after its parent. Raises `_CannotSend`."""
        root = self._resolve(request.path)
        entries = list[Entry]()
        disk_bytes = 0
        # Each item is (path on disk, name in the bundle, whether it is inside a database's directory).
        pending = [(root, "", False)]
        if not strict_paths.is_dir(root):
            # A bundle's root is always a directory, so make one up. It holds the file, or nothing if that is missing.
            entries = [Entry("", bundles.DIRECTORY, size_bytes=0, mode=0o755, uid=0, gid=0, mtime_ns=0)]
            disk_bytes = bundles.BLOCK_BYTES
            pending = [(root, bundles.SINGLE_FILE, False)] if strict_paths.exists(root) else []
        excluded = {os.path.relpath(inner, request.path) for inner in request.excluded}

        # Walk the tree depth first. Children are pushed in reverse, so that they are visited in sorted order.
        while pending:
            path, name, is_in_database = pending.pop()
            if name.count("/") >= bundles.BUNDLE_DEPTH_MAX or len(name.encode()) > bundles.PATH_BYTES_MAX:
                raise _CannotSend(f"is more than {bundles.BUNDLE_DEPTH_MAX} directories deep, or has too long a path")
            if path.name in (TEMPORARY_NAME, UNFINISHED_FILL_NAME):
                raise _CannotSend(f"contains {name}, whose name is reserved")
            entry = self._describe_entry(path, name)
            disk_bytes += entry.disk_bytes
            if disk_bytes > bundles.BUNDLE_BYTES_MAX:
                limit = format_size(bundles.BUNDLE_BYTES_MAX)
                raise _CannotSend(
                    f"is larger than {limit}, counting at least {format_size(bundles.BLOCK_BYTES)} per file"
                )

            is_database = is_in_database
            if entry.signature == bundles.DIRECTORY:
                children = sorted((child.name for child in path.iterdir()), reverse=True)
                is_database |= any(map(DATABASE_MARKER.fullmatch, children)) or ELASTICSEARCH_MARKERS.issubset(children)
                for child in children:
                    child_name = f"{name}/{child}".lstrip("/")
                    is_wanted = wanted_names is None or child_name in wanted_names
                    if is_wanted and child != CACHE_DIRECTORY and child_name not in excluded:
                        pending.append((path / child, child_name, is_database))
            elif entry.signature == bundles.FILE:
                with open_regular_file(path) as file:
                    content = file.read(entry.size_bytes)
                entry = replace(entry, signature=bundles.FILE + hashlib.sha256(content).hexdigest())
                is_database |= _is_sqlite(path, content)

            if request.is_seed:
                # The path fills a writable volume. Database files are marked, since they are sent only to new volumes.
                entries.append(replace(entry, is_database=is_database))
            else:
                # Drop the set-group-id bit, which the agent's sandbox forbids it to set. The bit only affects new
                # files, and a read-only mount gets none.
                entries.append(replace(entry, mode=entry.mode & ~stat.S_ISGID))
        return entries

    def _describe_entry(self, path: Path, name: str) -> Entry:
        """Return a path's entry, without reading a file's content."""
        status = path.lstat()
        if stat.S_ISDIR(status.st_mode):
            signature = bundles.DIRECTORY
            size_bytes = 0
            mode_mask = 0o3777  # the permissions, with the sticky and set-group-id bits
        elif stat.S_ISREG(status.st_mode):
            signature = bundles.FILE
            size_bytes = status.st_size
            mode_mask = 0o777
        elif stat.S_ISLNK(status.st_mode):
            signature = bundles.LINK + os.readlink(path)  # noqa: PTH115 - not normalized
            size_bytes = 0
            mode_mask = 0
        else:
            raise _CannotSend(f"contains {name}, which is a socket, pipe or device")

        # None stands for the deploying user's own id, so that one checkout gives the same bundle for everyone.
        if self._user:
            own_uid, own_gid = self._user
            uid = None if status.st_uid == own_uid else status.st_uid
            gid = None if status.st_gid == own_gid else status.st_gid
        else:  # owners are sent only from Linux
            uid = None
            gid = None
        return Entry(name, signature, size_bytes, status.st_mode & mode_mask, uid, gid, max(status.st_mtime_ns, 0))


def _is_left_out(request: BundleRequest, name: str) -> bool:
    """Return whether a name below a path is never sent with it."""
    path = PurePosixPath(request.path, name)
    return CACHE_DIRECTORY in PurePosixPath(name).parts or any(map(path.is_relative_to, request.excluded))


def _normalize_access(entry: Entry) -> Entry:
    """Return an entry with only what Git records of its owner and mode."""
    if entry.signature.startswith(bundles.LINK):
        return replace(entry, uid=None, gid=None)
    is_executable = entry.signature == bundles.DIRECTORY or entry.mode & stat.S_IXUSR
    return replace(entry, mode=0o755 if is_executable else 0o644, uid=None, gid=None)


def _is_sqlite(path: Path, content: bytes) -> bool:
    """Return whether a file is an SQLite database, or a journal of one, such as `app.db-wal`."""
    if not path.name.endswith(SQLITE_SUFFIXES):
        return content.startswith(SQLITE_MAGIC)
    # An ordinary file may have such a suffix too. A journal is empty or binary, or lies next to its database.
    is_binary = b"\0" in content[:32]
    database_path = Path(str(path).rpartition("-")[0])
    return not content or is_binary or database_path.is_file()


def _summarize(listing: Listing, outline: Outline | None) -> Bundle:
    """Describe a listing by its totals and by a fingerprint, which tells a deploy whether the files have changed."""
    # The fingerprint ignores modification times, which differ in a fresh checkout, and database files, which are sent
    # only to new volumes. It covers whether Git tracks a file, so that committing the file lets a later commit delete
    # it. It ignores the origin, so a directory that sends nothing new gains no right to delete.
    compared = [replace(entry, mtime_ns=0) for entry in listing.entries if not entry.is_database]
    files = [entry for entry in listing.entries if entry.signature != bundles.DIRECTORY]
    return Bundle(
        fingerprint=hashlib.sha256(msgspec.msgpack.encode(compared)).hexdigest(),
        first_fingerprint=compute_first_fingerprint(listing.entries),
        file_count=sum(Path(entry.path).name not in PLACEHOLDERS for entry in files),
        size_bytes=sum(entry.size_bytes for entry in files),
        disk_bytes=sum(entry.disk_bytes for entry in listing.entries),
        # The root's path is "", which would mean that there is no database.
        database=next((entry.path or "." for entry in listing.entries if entry.is_database), ""),
        outline=outline,
    )
