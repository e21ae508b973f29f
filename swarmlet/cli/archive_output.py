"""The destination of `volume export` and `image save`: a file or standard output."""

import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from pathlib import Path
from typing import IO

from swarmlet.errors import ActionFailed


@contextmanager
def open_archive_output(file: str) -> Iterator[IO[bytes]]:
    """Open an archive's destination. A regular file is private, and gets its name only if the block succeeds."""
    path = Path(file)
    if file == "-":
        if sys.stdout.isatty():
            raise ActionFailed("BadOption", "a tar archive is not for a terminal: name a file, or redirect stdout")
        output = sys.stdout.buffer
        # Messages go to standard error meanwhile, so that they do not corrupt the archive.
        with redirect_stdout(sys.stderr):
            yield output
    elif path.is_symlink() or (path.exists() and not path.is_file()):  # such as /dev/stdout
        with path.open("wb") as output, redirect_stdout(sys.stderr):
            yield output
    else:
        descriptor, partial_name = tempfile.mkstemp(suffix=".partial", prefix=f"{path.name}.", dir=path.parent)
        try:
            with open(descriptor, "wb") as output:  # noqa: PTH123
                yield output
            Path(partial_name).replace(path)
        finally:
            Path(partial_name).unlink(missing_ok=True)
