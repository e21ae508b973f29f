"""One rsync pass from a tree to another, with verification.

Each side chooses its own program arguments. The peer only says whether the pass is final.

rsync skips files whose size and modification time match, which misses some writes: two within one clock tick, writes
through a memory mapping, and files whose time was set back. A final pass therefore compares digests of both trees
(`helper/digest.py`). If they differ, rsync runs again without skipping anything, and they must then match.
"""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from pydantic import Field

from swarmlet.features.volumes.copying import Progress
from swarmlet.features.volumes.errors import TransferFailed
from swarmlet.features.volumes.storage.jobs import JOB_TIMEOUT_S, HelperClient
from swarmlet.features.volumes.storage.link import Link
from swarmlet.model.frozen import FrozenModel

CHANGED_WHILE_READ = (23, 24)
"""rsync's exit statuses for files that changed or vanished. They are normal while tasks run."""


class Offer(FrozenModel):
    """The sender's first message."""

    is_final: bool
    total_bytes: int = Field(ge=0, lt=1 << 63)


class Status(FrozenModel):
    """Whether the receiver holds a complete, verified and synced copy."""

    is_complete: bool


class Digest(FrozenModel):
    """The digest of one side's tree."""

    value: str


async def send_tree(link: Link, helper: HelperClient, tree: str, is_final: bool, progress: Progress) -> None:
    """Run the sender's side of one rsync pass. The final pass is the one after the volume's writers have stopped.

    After a final pass, this returns only when the receiver has recorded the copy as complete.
    """
    # A final pass is not measured, because the services are down while it runs. A size of 0 means unknown.
    size = "0" if is_final else await link.keep_alive(helper.run("measure", timeout_s=JOB_TIMEOUT_S, tree=tree))
    offer = Offer(is_final=is_final, total_bytes=int(size))
    await link.send(offer)
    if (await link.receive(Status)).is_complete:
        return  # an earlier final pass has succeeded
    await _run_pass(link, helper, tree, offer, progress, is_sender=True)
    # The receiver's copy must be complete after a final pass, and only then.
    if (await link.receive(Status)).is_complete != is_final:
        raise TransferFailed("the other node did not confirm the transfer")


async def receive_tree(
    link: Link,
    helper: HelperClient,
    tree: str | None,
    admit: Callable[[int], Coroutine[Any, Any, None]],
    complete: Callable[[], Awaitable[None]],
    progress: Progress,
) -> bool:
    """Receive one pass into a tree, and return whether the copy is complete.

    Args:
        tree: None if an earlier final pass has succeeded; nothing is transferred then.
        admit: Raises if a source of the given size does not fit.
        complete: Records a verified and synced copy, before the sender learns of it.
    """
    offer = await link.receive(Offer)
    if tree and offer.total_bytes:
        await link.keep_alive(admit(offer.total_bytes))
    await link.send(Status(is_complete=tree is None))
    if tree is None:
        return True
    await _run_pass(link, helper, tree, offer, progress, is_sender=False)
    if offer.is_final:
        await complete()
    await link.send(Status(is_complete=offer.is_final))
    return offer.is_final


async def _run_pass(
    link: Link, helper: HelperClient, tree: str, offer: Offer, progress: Progress, *, is_sender: bool
) -> None:
    """Run one side of rsync and exchange digests. If they differ in a final pass, repeat it without skipping files."""
    copied_bytes = 0

    def count(size_bytes: int) -> None:
        nonlocal copied_bytes
        copied_bytes += size_bytes
        is_total_known = offer.total_bytes != 0
        # A known total stays ahead if more is copied than was measured, since reaching it means that all is copied.
        progress(copied_bytes, max(offer.total_bytes, copied_bytes + 1) if is_total_known else 0)

    # Try a quick run first. The thorough run follows only if a final pass ends with different digests.
    for is_thorough in (False, True):
        await run_rsync(link, helper, tree, count, is_sender, is_thorough=is_thorough)
        if offer.total_bytes:
            total_bytes = max(offer.total_bytes, copied_bytes)
            progress(total_bytes, total_bytes)
        # In a pass that is not final, this only caches file hashes and flushes data, which shortens the final pass.
        digest_job = read_digest(helper, tree, is_final=offer.is_final, syncs=not is_sender)
        own_digest = Digest(value=await link.keep_alive(digest_job))
        await link.send(own_digest)
        peer_digest = await link.receive(Digest)
        if peer_digest == own_digest or not offer.is_final:  # only a final pass must match
            return
    raise TransferFailed(
        "the copy differs from its source: check that nothing writes to the volume, and that the target's file system "
        "supports its owners, ACLs and extended attributes"
    )


async def run_rsync(
    link: Link, helper: HelperClient, tree: str, count: Callable[[int], None], is_sender: bool, *, is_thorough: bool
) -> None:
    """Run one side of rsync over a link. `count` gets the size of each chunk.

    A thorough run also copies the files whose size and modification time match.
    """
    async with helper.start("rsync-send" if is_sender else "rsync-receive", tree=tree, is_thorough=is_thorough) as job:
        # A quick run may fail on single files even in a final pass. The thorough run then copies them.
        accepted_exit_statuses = (0,) if is_thorough else (0, *CHANGED_WHILE_READ)
        await link.pump(job, count, accepted_exit_statuses)


async def read_digest(helper: HelperClient, tree: str, *, is_final: bool, syncs: bool = False) -> str:
    """Return the digest of a tree, or only fill its cache unless `is_final`. `syncs` also writes it to disk."""
    return await helper.run("digest", timeout_s=JOB_TIMEOUT_S, tree=tree, is_final=is_final, syncs=syncs)
