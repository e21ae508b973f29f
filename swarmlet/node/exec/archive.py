"""Streaming reader for untrusted tar archives.

- The first entry is the root and all others are below it. No path is absolute or contains `..` (CVE-2018-1002100).
- Entries keep permissions and modification time, but never an owner, set-id bits or extended attributes.
- The declared size is checked before the content arrives. Entry counts, paths and extended headers are limited too.
- An archive without an end marker is incomplete.

`tarfile` parses only single headers, because its reader blocks and loads extended headers of any size into memory.
"""

import re
import tarfile
from collections.abc import Iterator
from typing import NamedTuple

from swarmlet.errors import quote_for_message
from swarmlet.node.exec.frames import SessionFailed

BLOCK_BYTES = tarfile.BLOCKSIZE
END_MARKER = bytes(2 * BLOCK_BYTES)
ENTRIES_MAX = 1_000_000
PATH_CHARS_MAX = 4096
DEPTH_MAX = 128
EXTENSION_BYTES_MAX = 256 << 10
MODIFICATION_TIME_MAX = 2**33 - 1
_GNU_LONG_NAME_FIELDS = {tarfile.GNUTYPE_LONGNAME: "path", tarfile.GNUTYPE_LONGLINK: "linkpath"}
HEADERS_PER_ENTRY_MAX = 3
"""An entry's own header, and extended headers for a long path and a long link target."""
_PAX_RECORD = re.compile(rb"([0-9]{1,7}) ([^=]{1,1024})=")


class BadArchive(SessionFailed):
    """A tar archive is malformed, unsafe or too large."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"the copy was stopped: {reason}")


class TarEntry(NamedTuple):
    """The sanitized metadata of one tar entry."""

    path: tuple[str, ...]
    """Path components below the root; empty for the root itself."""
    type: bytes
    """A `tarfile` type constant."""
    mode: int
    modified_at: int
    size_bytes: int = 0
    link: str = ""
    """A symlink's target, or a hard link's target path relative to the root."""

    def header(self, root: str) -> bytes:
        """Encode the entry as a GNU tar header, with its path under `root`."""
        info = tarfile.TarInfo("/".join((root, *self.path)))
        info.type = self.type
        info.mode = self.mode
        info.mtime = self.modified_at
        info.size = self.size_bytes
        info.linkname = f"{root}/{self.link}" if self.type == tarfile.LNKTYPE else self.link
        return info.tobuf(tarfile.GNU_FORMAT, "utf-8")

    @property
    def padding(self) -> bytes:
        """The zero bytes that pad the content to a full tar block."""
        return bytes(-self.size_bytes % BLOCK_BYTES)

    @property
    def link_stays_inside(self) -> bool:
        """Whether this symlink's target stays inside the archive root.

        `..` is allowed only at the start, since after another link it could point anywhere (CVE-2019-11251). `//` is
        rejected because, after a loop, Python 3.11's `realpath` treats the remainder as an absolute path.
        """
        parts = [part for part in self.link.split("/") if part not in ("", ".")]
        up_count = parts.count("..")
        is_relative = self.link != "" and not self.link.startswith("/")
        has_double_slash = "//" in self.link
        goes_up_only_at_start = ".." not in parts[up_count:]
        stays_below_root = up_count < len(self.path)  # the path's last component is the link itself
        return is_relative and not has_double_slash and goes_up_only_at_start and stays_below_root


class TarStreamReader:
    """Incremental parser that validates a tar stream."""

    def __init__(self, size_bytes_max: int) -> None:
        self.root = ""
        """The name of the first entry. All other entries must be below it."""
        self.entries = 0
        self.size_bytes = 0
        self._size_bytes_max = size_bytes_max
        self._content_bytes_left = 0
        self._padding_bytes_left = 0
        self._header_count = 0
        self._header_buffer = bytearray()
        self._extended_header: tarfile.TarInfo | None = None
        """The extended header whose content is being buffered."""
        self._overrides: dict[str, str] = {}
        """The path, link target and size that extended headers have set for the next entry."""
        self._has_ended = False
        self._root_is_directory = False

    def feed(self, data: bytes) -> Iterator[TarEntry | memoryview]:
        """Parse more data and yield entries, each followed by chunks of its content. Raises `BadArchive`."""
        remaining = memoryview(data)
        while remaining:
            # Each round consumes `step_bytes` of the part that is due: an entry's content, its padding, or a header.
            if self._content_bytes_left:
                step_bytes = min(self._content_bytes_left, len(remaining))
                self._content_bytes_left -= step_bytes
                yield remaining[:step_bytes]
            elif self._padding_bytes_left:
                step_bytes = min(self._padding_bytes_left, len(remaining))
                self._padding_bytes_left -= step_bytes
            elif self._has_ended:
                raise BadArchive("the archive has trailing data")
            else:
                # Collect the next header or extended header, which may arrive in pieces.
                header_bytes = self._extended_header.size if self._extended_header else BLOCK_BYTES
                step_bytes = header_bytes - len(self._header_buffer)
                self._header_buffer += remaining[:step_bytes]
                is_header_complete = step_bytes <= len(remaining)
                if is_header_complete and (entry := self._parse_buffered_header()) is not None:
                    yield entry
            remaining = remaining[step_bytes:]

    def finish(self) -> None:
        """Raise `BadArchive` if the archive was empty or truncated."""
        if not self._has_ended or not self.entries:
            raise BadArchive("the archive is incomplete: the task has ended, or a file changed or can't be read")

    def _parse_buffered_header(self) -> TarEntry | None:
        """Parse the header in the buffer. Return its entry, or None for an extended header or the end marker."""
        block = bytes(self._header_buffer)
        self._header_buffer = bytearray()

        # After an extended header, the buffer holds that header's content. Content is padded to whole blocks.
        if self._extended_header is not None:
            self._overrides |= _parse_extended_header(self._extended_header.type, block)
            self._extended_header = None
            self._padding_bytes_left = -len(block) % BLOCK_BYTES
            return None
        # A block of zeros ends the archive. Writers add a second one and pad to a whole record, so up to two
        # records of trailing bytes are tolerated.
        if not any(block):
            self._has_ended = True
            self._padding_bytes_left = 2 * tarfile.RECORDSIZE
            return None

        self._header_count += 1
        headers_max = HEADERS_PER_ENTRY_MAX * (self.entries + 1)  # for the earlier entries and the current one
        if self.entries >= ENTRIES_MAX or self._header_count > headers_max:
            raise BadArchive(f"the archive has too many headers; {ENTRIES_MAX} files can be copied at once")
        try:
            info = tarfile.TarInfo.frombuf(block, "utf-8", "surrogateescape")
            info.size = int(self._overrides.pop("size", info.size))
        except (tarfile.HeaderError, ValueError):
            raise BadArchive("a header of the archive is damaged") from None

        # An extended header is not an entry itself. It describes the entry that follows it.
        is_extended_header = info.type == tarfile.XHDTYPE or info.type in _GNU_LONG_NAME_FIELDS
        if not is_extended_header:
            return self._validate_entry(info)
        if not 0 < info.size <= EXTENSION_BYTES_MAX:
            raise BadArchive("an extended header of the archive is too large")
        self._extended_header = info
        return None

    def _validate_entry(self, info: tarfile.TarInfo) -> TarEntry:
        """Check a header's path, size and link, prepare to read its content, and return the sanitized entry."""
        name = self._overrides.pop("path", info.name)
        link = self._overrides.pop("linkpath", info.linkname)
        path = self._split_path_below_root(name)
        kind = tarfile.REGTYPE if info.type == tarfile.AREGTYPE else info.type

        # The first entry must be the root, whose path is empty. Only a directory has further entries.
        is_first = not self.entries
        is_root = not path
        if is_first:
            self._root_is_directory = info.isdir()
        is_expected = is_root if is_first else (not is_root and self._root_is_directory)
        if not is_expected:
            raise BadArchive(f"{quote_for_message(name)} was not requested")
        has_bad_size = info.size < 0 or (info.size > 0 and kind != tarfile.REGTYPE)
        has_bad_link = "\0" in link or len(link) > PATH_CHARS_MAX
        if has_bad_size or has_bad_link:
            raise BadArchive(f"the header of {quote_for_message(name)} is damaged")

        self.entries += 1
        self.size_bytes += info.size
        if self.size_bytes > self._size_bytes_max:
            raise BadArchive(
                f"{quote_for_message(name)} exceeds the limit of {self._size_bytes_max} bytes; raise --max-size"
            )
        self._content_bytes_left = info.size
        self._padding_bytes_left = -info.size % BLOCK_BYTES

        # A hard link names another entry, so its target must be below the root too.
        if info.islnk():
            link = "/".join(self._split_path_below_root(link))
        modified_at = min(max(int(info.mtime), 0), MODIFICATION_TIME_MAX)
        return TarEntry(path, kind, info.mode & 0o777, modified_at, info.size, link)

    def _split_path_below_root(self, name: str) -> tuple[str, ...]:
        """Return a path's components without the root. Raises `BadArchive` if it is too long or leaves the root."""
        parts = name.removesuffix("/").split("/")
        # The archive's first path defines the root for all later paths.
        self.root = self.root or parts[0]
        if len(name) > PATH_CHARS_MAX or len(parts) > DEPTH_MAX:
            raise BadArchive(f"the path {quote_for_message(name)} is too long")
        if parts[0] != self.root or {"", ".", ".."}.intersection(parts) or "\0" in name:
            raise BadArchive(f"{quote_for_message(name)} is outside the requested path")
        return tuple(parts[1:])


def _parse_extended_header(kind: bytes, content: bytes) -> dict[str, str]:
    """Parse a GNU or POSIX.1-2001 extended header into overrides for the next entry."""
    if kind in _GNU_LONG_NAME_FIELDS:
        return {_GNU_LONG_NAME_FIELDS[kind]: content.rstrip(b"\0").decode(errors="surrogateescape")}
    fields = {}
    start = 0
    while start < len(content):
        record = _PAX_RECORD.match(content, start)
        if record is None:
            raise BadArchive("an extended header of the archive is damaged")
        # A record is "LENGTH KEY=VALUE\n", and its length counts the whole record.
        length = record[1]
        key = record[2]
        end = start + int(length)
        if not record.end() < end <= len(content):
            raise BadArchive("an extended header of the archive is damaged")
        if key.startswith(b"GNU.sparse"):
            raise BadArchive("the archive has a sparse file")
        if key in (b"path", b"linkpath", b"size"):
            fields[key.decode()] = content[record.end() : end - 1].decode(errors="surrogateescape")
        start = end
    return fields
