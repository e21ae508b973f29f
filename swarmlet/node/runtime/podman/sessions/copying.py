"""Copy files to and from a container through Podman's archive API.

No program runs in the container, and the agent opens none of its paths. The engine resolves them inside the container's
root, as root, so it only receives tar headers that this node has validated and rewritten.

For an exited container the engine writes from outside, even through read-only mounts, and a task can time its exit. No
file is therefore sent until the engine has chosen its method (100 Continue) and the same run is confirmed to be alive.
"""

import asyncio
import posixpath
import tarfile
from contextlib import closing

from swarmlet._util.channel import Channel, run_with_background
from swarmlet.errors import quote_for_message
from swarmlet.node.exec.archive import END_MARKER, BadArchive, TarEntry, TarStreamReader
from swarmlet.node.exec.frames import PAYLOAD_BYTES_MAX, FrameType, SessionFailed, SessionFrame
from swarmlet.node.exec.requests import DownloadRequest, UploadRequest
from swarmlet.node.runtime.interface import ContainerId, NoSuchContainer
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.sessions.connection import EngineConnection

UPLOADED_TYPES = (tarfile.REGTYPE, tarfile.DIRTYPE, tarfile.SYMTYPE)
STALL_TIMEOUT_S = 30.0
"""Abort a copy that stalls this long, since the engine keeps the container mounted for it."""


async def download_from_container(
    engine: PodmanEngine, container: ContainerId, request: DownloadRequest, channel: Channel
) -> None:
    """Stream a container's file or directory to the client as a tar archive."""
    path = posixpath.normpath(request.path)
    top_directory = path.lstrip("/").partition("/")[0]
    if top_directory in ("", "dev", "proc", "sys"):
        raise SessionFailed("Podman can't copy / or files in /dev, /proc and /sys: use 'swarmlet exec' with cat")
    try:
        async with engine.streams.archive(container, path) as reader:
            await channel.accept()
            while True:
                async with asyncio.timeout(STALL_TIMEOUT_S):
                    if not (data := await reader.read(PAYLOAD_BYTES_MAX)):
                        return
                    await channel.send(FrameType.OUTPUT.frame(data))
    except NoSuchContainer:  # the engine reports a missing path like a missing container
        raise SessionFailed(f"the task has no file or directory {quote_for_message(path)}") from None


async def upload_to_container(
    engine: PodmanEngine, container: ContainerId, request: UploadRequest, channel: Channel
) -> None:
    """Validate the client's tar archive and extract it into a running container."""
    path = posixpath.normpath(request.path)
    # Choose the directory to extract into, and a new name for the archive's root ("" keeps its name). As with `cp`, the
    # archive goes inside `path` if that is a directory, and otherwise becomes `path`.
    copies_into_directory = not request.contents_only and (
        request.path.endswith("/") or await engine.is_directory(container, path)
    )
    directory, root_name = (path, "") if copies_into_directory else posixpath.split(path)
    if not await engine.is_directory(container, directory):
        raise SessionFailed(f"the task has no directory {quote_for_message(directory)}: create it first")
    # A third case replaces that choice: with `contents_only`, the archive is merged into an existing directory `path`.
    if request.contents_only and await engine.is_directory(container, path):
        directory = path
        root_name = "."

    with closing(EngineConnection(engine)) as connection:
        # For an exited container Podman would write even through read-only mounts. So confirm that the same run was
        # alive both before and after Podman accepted the upload.
        started_at = await _running_since(engine, container)
        await connection.begin_upload(container, directory)
        await connection.write(_http_chunk([_preamble()]))
        if started_at is None or started_at != await _running_since(engine, container):
            raise SessionFailed("the task has just exited, and nothing was copied: try again when it is running")
        await channel.accept()
        reader = TarStreamReader(request.size_bytes_max)
        await run_with_background(
            connection.read_response(timeout_s=None), _forward_validated_archive(channel, reader, root_name, connection)
        )
        reader.finish()


async def _forward_validated_archive(
    channel: Channel, reader: TarStreamReader, root_name: str, connection: EngineConnection
) -> None:
    """Forward the archive with rewritten headers. `root_name` renames its root, unless empty."""
    padding = b""
    while True:
        async with asyncio.timeout(STALL_TIMEOUT_S):
            kind, data = SessionFrame.parse(await channel.receive())
            # Any other frame ends the upload. An empty chunk ends the HTTP body.
            if kind is not FrameType.INPUT:
                reader.finish()
                await connection.write(_http_chunk([padding, END_MARKER]) + _http_chunk([]))
                return

            parts: list[bytes | memoryview] = []
            for part in reader.feed(data):
                if not isinstance(part, TarEntry):
                    parts.append(part)
                    continue
                # With the root name ".", the archive's root stands for the existing target directory.
                is_existing_directory = root_name == "." and not part.path
                if part.type not in UPLOADED_TYPES or (is_existing_directory and part.type != tarfile.DIRTYPE):
                    path = "/".join((reader.root, *part.path))
                    raise BadArchive(f"{quote_for_message(path)} has an unsupported file type")
                # The existing directory's header is not sent, so that it keeps its owner and mode. The reader has
                # dropped the padding after each entry's content, so it is put back in front of the next header.
                if not is_existing_directory:
                    parts += padding, part.header(root_name or reader.root)
                    padding = part.padding
            if parts:
                await connection.write(_http_chunk(parts))
        await asyncio.sleep(0)  # yield to the event loop: neither side may have blocked, and parsing headers takes time


def _preamble() -> bytes:
    """Return a no-op extended header to send first.

    The engine locks the container until the first bytes arrive, and detects compression from them. A tar header starts
    with a file name, which the client could choose to look like compressed data, and so bypass this module's checks.
    """
    info = tarfile.TarInfo()
    info.pax_headers = {"comment": "swarmlet"}
    # Drop the last block, which is the header of the placeholder entry, and keep only the extended header.
    return info.tobuf(tarfile.PAX_FORMAT)[: -tarfile.BLOCKSIZE]


async def _running_since(engine: PodmanEngine, container: ContainerId) -> float | None:
    """Return the start time of a container's current run, or None if it is not running."""
    state = (await engine.inspect_container(container)).state
    return state.started_at if state.status == "running" else None


def _http_chunk(parts: list[bytes | memoryview]) -> bytes:
    """Encode data as one chunk of HTTP's chunked transfer encoding."""
    return b"".join((b"%x\r\n" % sum(map(len, parts)), *parts, b"\r\n"))
