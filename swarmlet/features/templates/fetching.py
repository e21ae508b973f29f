"""Read a catalogue from a folder or a Git repository. As a program, print a repository's catalogue as JSON.

A repository is never checked out: git downloads one commit's tree and then only the files of `FILE_PATTERNS`, which go
straight into memory. Links are never followed. The agent runs this program in the sandbox for Git.
"""

import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from swarmlet._util.text_files import UnreadableFile, decode_text
from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.features.templates.core.catalogue import (
    CATALOGUE_BYTES_MAX,
    FILE_BYTES_MAX,
    FILE_PATTERNS,
    FILES_MAX,
    Catalogue,
    TemplateRefused,
    build_catalogue,
    is_catalogue_file,
)

FETCH_TIMEOUT_S = 120.0
CACHE_S = 3_600.0
"""How long a fetched catalogue is used."""
DOWNLOAD_MIB_MAX = 128
MEMORY_MIB_MAX = 1_024
GIT_OPTIONS = (
    *("-c", "transfer.unpackLimit=1"),  # a download stays in one file, to which the limit applies
    *("-c", "pack.threads=1", "-c", "gc.auto=0", "-c", "maintenance.auto=false"),
    *("-c", "fetch.negotiationAlgorithm=noop"),
)
REGULAR_FILE_MODES = ("100644", "100755")


class FetchFailed(SwarmletError):
    """git cannot read a repository. The message may quote the server."""


def read_folder(folder: Path) -> Catalogue:
    """Return the catalogue in a folder. Raises `TemplateRefused`."""
    root = folder.resolve()
    contents = {}
    size_bytes = 0
    try:
        for pattern in FILE_PATTERNS:
            for path in root.glob(pattern):
                if path.resolve() != path or not path.is_file():
                    continue
                with path.open("rb") as file:
                    content = file.read(FILE_BYTES_MAX + 1)
                contents[path.relative_to(root).as_posix()] = content
                size_bytes += len(content)
                if size_bytes > CATALOGUE_BYTES_MAX:
                    raise TemplateRefused(f"{root} has more than {CATALOGUE_BYTES_MAX >> 20} MiB of templates")
    except (OSError, RuntimeError) as error:  # the latter is for a loop of links
        raise TemplateRefused(f"{root} cannot be read: {error}") from error
    return _decode(contents, str(root), commit="")


def fetch_repository(url: str) -> Catalogue:
    """Return the catalogue on a repository's default branch. Raises `FetchFailed` or `TemplateRefused`."""
    with TemporaryDirectory(prefix="swarmlet-templates-", ignore_cleanup_errors=True) as directory:
        git = _Git(Path(directory))
        git.run("clone", "--quiet", "--bare", "--depth=1", "--no-tags", "--filter=blob:none", "--", url, git.repository)
        commit = git.run("rev-parse", "HEAD").decode().strip()

        ids_by_path = {}
        for entry in git.run("ls-tree", "-r", "-z", "HEAD").decode(errors="replace").split("\0"):
            details, _, path = entry.partition("\t")
            if details.startswith(REGULAR_FILE_MODES) and is_catalogue_file(path):
                ids_by_path[path] = details.split()[2]
        if len(ids_by_path) > FILES_MAX:
            raise FetchFailed(f"it has more than {FILES_MAX:,} files of templates")

        # Without this fetch, git would make one request for each file.
        ids = "".join(f"{id_}\n" for id_ in ids_by_path.values())
        if ids:
            git.run("fetch", "--quiet", "--no-tags", "--no-write-fetch-head", "--stdin", "origin", given=ids)
        batch = git.run("cat-file", "--batch=%(objectsize)", given=ids)

    # Each file comes as a line with its size, then its content, and a line break.
    contents = {}
    position = 0
    for path in ids_by_path:
        start = batch.index(b"\n", position) + 1
        if not batch[position : start - 1].isdigit():
            raise FetchFailed(f"the server lacks {escape_unprintable(path)}")
        end = start + int(batch[position:start])
        contents[path] = batch[start:end]
        position = end + 1
    return _decode(contents, url, commit)


class _Git:
    """Runs git on one temporary repository, within limits of time, memory and file size."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._deadline = time.monotonic() + FETCH_TIMEOUT_S
        self.repository = str(directory / "repository")

    def run(self, *arguments: str, given: str = "") -> bytes:
        """Return git's output. Raises `FetchFailed`."""
        output_path = self._directory / "output"
        errors_path = self._directory / "errors"
        # These limits count blocks of 512 bytes, and KiB. macOS cannot limit memory.
        limits = f"ulimit -f {DOWNLOAD_MIB_MAX << 11}; ulimit -v {MEMORY_MIB_MAX << 10} 2>/dev/null"
        command = [
            "sh",
            "-c",
            f'{limits}; exec git "$@"',
            "git",
            *GIT_OPTIONS,
            f"--git-dir={self.repository}",
            *arguments,
        ]
        timeout_s = self._deadline - time.monotonic()
        # The output goes to files, so that their limit applies to it too.
        with output_path.open("wb") as output, errors_path.open("wb") as errors:
            try:
                done = subprocess.run(
                    command, input=given.encode(), stdout=output, stderr=errors, timeout=timeout_s, check=False
                )
            except subprocess.TimeoutExpired:
                raise FetchFailed(f"it takes more than {FETCH_TIMEOUT_S:g} s") from None
        if output_path.stat().st_size > CATALOGUE_BYTES_MAX:
            raise FetchFailed(f"it has more than {CATALOGUE_BYTES_MAX >> 20} MiB of templates or file names")
        if done.returncode:
            cause = " ".join(errors_path.read_bytes()[-300:].decode(errors="replace").split())
            raise FetchFailed(escape_unprintable(cause) or f"git has ended with status {done.returncode}")
        return output_path.read_bytes()


def _decode(contents: dict[str, bytes], source: str, commit: str) -> Catalogue:
    """Return the catalogue in some files, without those that are too large or no text."""
    files = {}
    for path, content in contents.items():
        with suppress(UnreadableFile):
            if len(content) <= FILE_BYTES_MAX:
                files[path] = decode_text(content, path)
    return build_catalogue(files, source, commit)


def main() -> None:
    """Print the catalogue of the repository whose URL is the argument."""
    try:
        sys.stdout.write(fetch_repository(sys.argv[1]).model_dump_json())
    except FetchFailed:
        # git may quote a page that only nodes can reach.
        sys.exit("git cannot read it: check that it is a public repository of a moderate size")
    except TemplateRefused as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
