"""Tar streams into and out of a tree, which is one version of a volume's files on disk."""

import asyncio
from collections.abc import AsyncIterable

from swarmlet.features.volumes.errors import TransferFailed
from swarmlet.features.volumes.storage.jobs import JOB_TIMEOUT_S, HelperClient, Job

GZIP_MAGIC = b"\x1f\x8b\x08"
END_OF_ARCHIVE = bytes(1024)


async def extract(helper: HelperClient, tree: str, chunks: AsyncIterable[bytes], stall_timeout_s: float) -> None:
    """Extract a plain or gzipped archive into an empty tree, and sync it to disk."""
    loop = asyncio.get_running_loop()
    source = aiter(chunks)
    try:
        async with asyncio.timeout(stall_timeout_s) as deadline:
            # Read enough of the stream to tell a gzipped archive from a plain one.
            head = b""
            while len(head) < len(GZIP_MAGIC) and (chunk := await anext(source, None)) is not None:
                head += chunk

            is_gzip = head.startswith(GZIP_MAGIC)
            # Feed the stream to tar, and remember its last bytes for the completeness check below.
            tail = b""
            chunk = head
            async with helper.start("tar-extract", tree=tree, is_gzip=is_gzip) as job:
                while chunk is not None:
                    tail = (tail + chunk[-len(END_OF_ARCHIVE) :])[-len(END_OF_ARCHIVE) :]
                    if not await job.write(chunk):  # tar has stopped reading
                        break
                    deadline.reschedule(loop.time() + stall_timeout_s)
                    chunk = await anext(source, None)
                job.close_input()
                await job.wait()
            async for _ in source:  # tar may stop at the end marker, but the sender can still report a failure
                deadline.reschedule(loop.time() + stall_timeout_s)
    except TimeoutError:
        raise TransferFailed(f"the archive made no progress for {stall_timeout_s:g} s") from None

    # tar accepts an archive that was cut between two files. gzip has its own check.
    has_tar_read_everything = chunk is None
    if has_tar_read_everything and not is_gzip and tail != END_OF_ARCHIVE:
        raise TransferFailed("the archive is incomplete: it lacks the end-of-archive marker")
    await helper.run("sync", timeout_s=JOB_TIMEOUT_S, tree=tree)


async def read_chunk(job: Job, stall_timeout_s: float) -> bytes:
    """Return the next part of an archive, or nothing once tar has succeeded."""
    try:
        async with asyncio.timeout(stall_timeout_s):
            if not (chunk := await job.read()):
                await job.wait()
    except TimeoutError:
        raise TransferFailed(f"the archive made no progress for {stall_timeout_s:g} s") from None
    return chunk
