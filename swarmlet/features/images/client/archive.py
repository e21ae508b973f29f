"""Reading the output of `docker save` and `podman save`, and OCI image layouts, as tar files or directories."""

import bz2
import gzip
import json
import lzma
import re
import shutil
import tarfile
import tempfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Any

from swarmlet._util import strict_paths
from swarmlet._util.no_follow import open_regular_file
from swarmlet.errors import SwarmletError
from swarmlet.model.image_reference import DIGEST_PATTERN
from swarmlet.model.images import MANIFEST_BYTES_MAX

GZIP_MAGIC = b"\x1f\x8b"
DECOMPRESSORS: dict[bytes, Callable[[Path], Any]] = {GZIP_MAGIC: gzip.open, b"BZ": bz2.open, b"\xfd7": lzma.open}
"""By the first two bytes of a gzip, bzip2 or xz file."""
DOCKER_LISTING = "manifest.json"
OCI_LISTING = "index.json"


class BadArchive(SwarmletError):
    """A file is not a complete image archive."""

    def __init__(self, problem: str) -> None:
        super().__init__(
            f"the image archive can't be used ({problem}): create it with 'swarmlet image save', docker save or "
            "podman save"
        )


class ImageArchive:
    """The files of an image archive. Threads may share it."""

    def __init__(self, path: Path) -> None:
        self._path = path

    @contextmanager
    def open(self, name: str) -> Iterator[IO[bytes]]:
        """Open a file of the archive. Raises `KeyError` if there is none."""
        if strict_paths.is_dir(self._path):
            path = (self._path / name).resolve()
            if not (path.is_relative_to(self._path.resolve()) and strict_paths.is_file(path)):
                raise KeyError(name)
            with open_regular_file(path) as file:
                yield file
            return
        with tarfile.open(self._path, "r:") as tar:
            member = tar.extractfile(name if name in tar.getnames() else f"./{name}")
            if member is None:
                raise KeyError(name)
            yield member

    def has(self, name: str) -> bool:
        """Return whether the archive has a file."""
        try:
            with self.open(name):
                return True
        except KeyError:
            return False

    def read(self, name: str) -> bytes:
        """Return the content of a listing, a manifest or a configuration."""
        with self.open(name) as file:
            content = file.read(MANIFEST_BYTES_MAX + 1)
        if len(content) > MANIFEST_BYTES_MAX:
            raise BadArchive(f"{name} has more than {MANIFEST_BYTES_MAX} bytes")
        return content

    def read_json(self, name: str) -> Any:
        """Return the parsed content of a JSON file."""
        return json.loads(self.read(name))


@contextmanager
def open_archive(path: Path) -> Iterator[ImageArchive]:
    """Open an archive, which may be compressed. Parsing errors inside the `with` block become `BadArchive`."""
    try:
        with ExitStack() as cleanup:
            if not strict_paths.is_dir(path):
                with path.open("rb") as file:
                    decompress = DECOMPRESSORS.get(file.read(2))
                if decompress:  # to a temporary file, because layers are read in any order and again after a failure
                    uncompressed = cleanup.enter_context(tempfile.NamedTemporaryFile(prefix="swarmlet-image-"))
                    shutil.copyfileobj(cleanup.enter_context(decompress(path)), uncompressed)
                    uncompressed.flush()
                    path = Path(uncompressed.name)
            yield ImageArchive(path)
    except KeyError as error:
        raise BadArchive(f"missing: {error.args[0]}") from error
    except (tarfile.TarError, EOFError, zlib.error, lzma.LZMAError, ValueError, TypeError, AttributeError) as error:
        raise BadArchive(str(error)) from error


def blob_path(digest: str) -> str:
    """Return the name of a blob's file in an OCI layout."""
    if not re.fullmatch(DIGEST_PATTERN, digest):
        raise BadArchive(f"{digest!r} is not a SHA-256 digest")
    return f"blobs/{digest.replace(':', '/')}"
