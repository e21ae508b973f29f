"""Files out of a container and into it, by the engine's archive calls. Decision record 0197.

No program of the container runs, and the agent opens no path of it: the engine resolves paths inside the container's
root. It does that as root, so it gets only headers that this node has checked and written anew.

The engine writes into a container that has ended from outside, through its read-only mounts too, and a task can end on
cue. So no file is sent before the engine has chosen its way (100 Continue) and the same run is seen to go on.
"""

import asyncio
import posixpath
import tarfile
from contextlib import closing

from swarmlet._util.channel import Channel, alongside
from swarmlet.errors import shown
from swarmlet.node.exec.archive import END_MARKER, ArchiveReader, BadArchive, TarEntry
from swarmlet.node.exec.frames import PAYLOAD_BYTES_MAX, FrameType, SessionFailed, SessionFrame
from swarmlet.node.exec.requests import DownloadRequest, UploadRequest
from swarmlet.node.runtime.interface import ContainerId, NoSuchContainer
from swarmlet.node.runtime.podman.engine import Engine
from swarmlet.node.runtime.podman.sessions.connection import EngineConnection

UPLOADED_TYPES = (tarfile.REGTYPE, tarfile.DIRTYPE, tarfile.SYMTYPE)
STALLED_S = 30.0
"""A copy that makes no progress for so long is given up: the engine keeps the container mounted for it."""


async def download(engine: Engine, container: ContainerId, wanted: DownloadRequest, channel: Channel) -> None:
    path = posixpath.normpath(wanted.path)
    if path.lstrip("/").partition("/")[0] in ("", "dev", "proc", "sys"):
        raise SessionFailed("Podman copies neither / nor from /dev, /proc and /sys: use 'swarmlet exec' with cat")
    try:
        async with engine.streams.archive(container, path) as reader:
            await channel.accept()
            while True:
                async with asyncio.timeout(STALLED_S):
                    if not (data := await reader.read(PAYLOAD_BYTES_MAX)):
                        return
                    await channel.send(FrameType.OUTPUT.frame(data))
    except NoSuchContainer:
        raise SessionFailed(f"the task has no file or directory {shown(path)}") from None


async def upload(engine: Engine, container: ContainerId, wanted: UploadRequest, channel: Channel) -> None:
    path = posixpath.normpath(wanted.path)
    is_inside = not wanted.contents_only and (wanted.path.endswith("/") or await engine.is_directory(container, path))
    directory, name = (path, "") if is_inside else posixpath.split(path)
    if not await engine.is_directory(container, directory):
        raise SessionFailed(f"the task has no directory {shown(directory)}: make it first")
    if wanted.contents_only and await engine.is_directory(container, path):
        directory, name = path, "."
    with closing(EngineConnection(engine)) as connection:
        run = await _running_since(engine, container)
        await connection.begin_upload(container, directory)
        await connection.write(_chunk([_preamble()]))
        if run is None or run != await _running_since(engine, container):
            raise SessionFailed("the task has just ended, and nothing was copied: try again when it runs")
        await channel.accept()
        reader = ArchiveReader(wanted.size_bytes_max)
        await alongside(connection.answer(timeout_s=None), _send_checked(channel, reader, name, connection))
        reader.finish()


async def _send_checked(channel: Channel, reader: ArchiveReader, name: str, connection: EngineConnection) -> None:
    """`name`: of the archive's root; empty for its own."""
    padding = b""
    while True:
        async with asyncio.timeout(STALLED_S):
            kind, data = SessionFrame.parse(await channel.receive())
            if kind is not FrameType.INPUT:
                reader.finish()
                await connection.write(_chunk([padding, END_MARKER]) + _chunk([]))
                return
            parts: list[bytes | memoryview] = []
            for part in reader.feed(data):
                if not isinstance(part, TarEntry):
                    parts.append(part)
                elif part.type not in UPLOADED_TYPES or (
                    name == "." and not part.path and part.type != tarfile.DIRTYPE
                ):
                    raise BadArchive(f"{shown('/'.join((reader.root, *part.path)))} has a type that is not copied")
                elif part.path or name != ".":  # a directory that is there keeps its owner and mode
                    parts += padding, part.header(name or reader.root)
                    padding = part.padding
            if parts:
                await connection.write(_chunk(parts))
        await asyncio.sleep(0)  # neither side may have had to wait, and headers take time


def _preamble() -> bytes:
    """An extended header that says nothing. The engine locks the container until it has the first bytes, and tells
    by them whether to decompress: a file's name there could smuggle in an unchecked archive."""
    info = tarfile.TarInfo()
    info.pax_headers = {"comment": "swarmlet"}
    return info.tobuf(tarfile.PAX_FORMAT)[: -tarfile.BLOCKSIZE]


async def _running_since(engine: Engine, container: ContainerId) -> float | None:
    state = (await engine.inspect_container(container)).state
    return state.started_at if state.status == "running" else None


def _chunk(parts: list[bytes | memoryview]) -> bytes:
    return b"".join((b"%x\r\n" % sum(map(len, parts)), *parts, b"\r\n"))
