"""Read the source of `volume import` as a tar stream: a directory, an archive, or a Docker or Podman volume.

The stream ends normally only if every program that produced it has succeeded, so a partial copy is never imported.
"""

import json
import os
import shutil
import subprocess  # nosec B404 # runs tar, decompressors and container engines, without a shell
import sys
import threading
from collections.abc import Generator, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import IO

from swarmlet._util import strict_paths
from swarmlet.errors import ActionFailed

CHUNK_BYTES = 256 * 1024
ENGINES = ("docker", "podman")
ENGINE_TIMEOUT_S = 60.0
TAR_IMAGE = "docker.io/library/debian:stable-slim"
"""Reads a volume that only its engine can reach."""
TAR = ("tar", "--create", "--file=-", "--format=posix", "--numeric-owner", "--acls", "--xattrs")
GNU_TAR = (*TAR, "--sparse")
DECOMPRESSORS = {b"\xfd7zXZ\0": "xz", b"BZh": "bzip2", b"\x28\xb5\x2f\xfd": "zstd"}
"""Programs by the first bytes of their format. The node unpacks gzip itself."""


def read_source(source: str) -> Generator[bytes, None, None]:
    """Yield a source as a tar archive, plain or gzipped. Raises `ActionFailed` or `OSError`."""
    engine, _, name = source.partition(":")
    if source == "-":
        yield from _read_archive(sys.stdin.buffer)
    elif engine in ENGINES and name:
        yield from _run(_build_engine_command(engine, name))
    elif strict_paths.is_dir(Path(source)):
        yield from _run([*(GNU_TAR if sys.platform == "linux" else TAR), "--directory", source, "."])
    else:
        with Path(source).open("rb") as archive:
            yield from _read_archive(archive)


def _read_archive(archive: IO[bytes]) -> Iterator[bytes]:
    """Return the chunks of an archive, through a decompressor if its first bytes show that it needs one."""
    # Use `os.read`, because a buffered read holds a lock that could keep the interpreter from exiting after an error.
    read = partial(os.read, archive.fileno(), CHUNK_BYTES)
    head = b""
    while len(head) < max(map(len, DECOMPRESSORS)) and (chunk := read()):
        head += chunk
    chunks = chain([head], iter(read, b""))

    for magic, program in DECOMPRESSORS.items():
        if head.startswith(magic):
            return _run([program, "--decompress", "--stdout"], chunks)
    return chunks


def _build_engine_command(engine: str, name: str) -> list[str]:
    """Return the command that archives an engine's volume, with the owners that its containers see."""
    (volume,) = json.loads(_query(engine, "volume", "inspect", "--", name))
    users = _query(engine, "ps", "--filter", f"volume={volume['Name']}", "--format", "{{.Names}}").split()
    if users:
        message = f"{', '.join(users)} is using {name}, so a copy may be inconsistent: run '{engine} stop {users[0]}'"
        raise ActionFailed("SourceInUse", message)

    is_plain = volume["Driver"] == "local" and not volume.get("Options")
    # Lenient check: a directory that this user cannot see is read through a container instead.
    if engine == "podman" and is_plain and os.path.isdir(volume["Mountpoint"]):  # noqa: PTH112  (`is_dir` may raise)
        # For a user other than root, only Podman's user namespace shows the owners that containers see.
        launcher = ("podman", "unshare") if os.geteuid() != 0 else ()
        return [*launcher, *GNU_TAR, "--directory", volume["Mountpoint"], "."]
    options = ("--rm", "--network=none", "--log-driver=none", f"--volume={volume['Name']}:/volume:ro")
    return [engine, "run", *options, TAR_IMAGE, *GNU_TAR, "--directory=/volume", "."]


def _query(*command: str) -> str:
    """Run a command and return its output. Raises `ActionFailed`."""
    _require_program(command[0])
    try:
        process = subprocess.run(command, capture_output=True, text=True, timeout=ENGINE_TIMEOUT_S, check=False)  # nosec B603
    except subprocess.TimeoutExpired:
        raise ActionFailed("CommandFailed", f"'{' '.join(command)}' did not finish") from None
    if process.returncode:
        raise ActionFailed("CommandFailed", f"'{' '.join(command)}' failed: {process.stderr.strip()}")
    return process.stdout


def _run(command: Sequence[str], stdin: Iterator[bytes] | None = None) -> Iterator[bytes]:
    """Yield a program's output. Its error messages go to the user's terminal."""
    _require_program(command[0])
    feed = subprocess.DEVNULL if stdin is None else subprocess.PIPE
    with subprocess.Popen(command, bufsize=0, stdin=feed, stdout=subprocess.PIPE) as process:  # nosec B603
        assert process.stdout is not None
        if stdin is not None:
            threading.Thread(target=_feed, args=[stdin, process.stdin], name="import input", daemon=True).start()
        try:
            yield from iter(partial(process.stdout.read, CHUNK_BYTES), b"")
            status = process.wait()
        finally:
            process.kill()
    if status:
        why = "the source must be readable, complete and not in use"
        raise ActionFailed("SourceFailed", f"{command[0]} exited with status {status}, so nothing was imported: {why}")


def _feed(chunks: Iterator[bytes], pipe: IO[bytes]) -> None:
    """Write chunks to a decompressor's input. Errors are ignored, because the decompressor reports truncated input."""
    with suppress(OSError, ValueError), pipe:
        for chunk in chunks:
            pipe.write(chunk)


def _require_program(name: str) -> None:
    if shutil.which(name) is None:
        raise ActionFailed("ProgramMissing", f"this source needs the program '{name}' on this machine: install it")
