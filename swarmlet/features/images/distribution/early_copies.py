"""Send an upload to another node while it arrives, so that a push does not wait for its two copies in turn.

This is only a head start. The receiver stores the bytes under the digest that it computes itself, and nothing is
recorded. `Distributor.commit` then replicates the blob as always, and finds the copy or makes it.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

import structlog

from swarmlet._util.channel import Channel
from swarmlet._util.task_scope import TaskScope
from swarmlet._util.waiting import subscribe_to_signals, wait_until
from swarmlet.errors import SwarmletError
from swarmlet.features.images.blob_errors import TransferFailed
from swarmlet.features.images.distribution import placement
from swarmlet.features.images.distribution.calls import EARLY_COPY, STALL_S, BlobCalls, split_into_messages
from swarmlet.features.images.store import CHUNK_BYTES, BlobStore, Upload
from swarmlet.model.ids import NodeId

SENDS_MAX = 8
"""How many uploads a node sends at once. Others are copied when they are complete."""
END = b""
"""The message that follows the last bytes of an upload that was verified."""

log = structlog.get_logger()


class EarlyCopies:
    """Sends this node's unfinished uploads to their second holders, and receives those of other nodes."""

    def __init__(self, store: BlobStore, calls: BlobCalls, scope: TaskScope) -> None:
        self._store = store
        self._calls = calls
        self._scope = scope
        self._senders: dict[Upload, asyncio.Task[list[NodeId]]] = {}
        self._send_slots = asyncio.Semaphore(SENDS_MAX)
        calls.network.serve(EARLY_COPY, self._receive)

    def start(self, upload: Upload) -> None:
        """Send an upload in the background, until it is finished or discarded."""
        sender = self._scope.spawn(self._send(upload))
        self._senders[upload] = sender
        sender.add_done_callback(lambda _: self._senders.pop(upload))

    async def finish(self, upload: Upload, digest: str) -> list[NodeId]:
        """Finish an upload as `Upload.finish` does, and return the other nodes that have stored it by then."""
        sender = self._senders.get(upload)
        await upload.finish(digest)
        return await sender if sender else []

    async def _send(self, upload: Upload) -> list[NodeId]:
        """Send an upload to the node that should hold its second copy. Return that node, unless it failed."""
        # Clients open uploads that they never use, and a small blob is copied quickly anyway.
        await wait_until(lambda: upload.size_bytes >= CHUNK_BYTES or not upload.is_open, upload.changed)
        other_nodes = self._calls.reachable_nodes() - {self._calls.node_id}
        if not upload.is_open or not other_nodes or self._send_slots.locked():
            return []

        # The digest is not known yet, so the upload's random id spreads the copies over the nodes.
        node, *_ = placement.rank_holders(self._calls.state, upload.id, other_nodes, preferred=())
        try:
            async with self._send_slots, aclosing(self._read_messages(upload)) as messages:
                async with asyncio.timeout(STALL_S) as stall_timeout:
                    await self._calls.network.duplex(node, EARLY_COPY, None, _SendingChannel(messages, stall_timeout))
        except (SwarmletError, TimeoutError) as error:
            log.info("early_copy_failed", node=self._calls.name_of(node), error=str(error) or "it has stalled")
            return []
        return [node]

    async def _read_messages(self, upload: Upload) -> AsyncGenerator[bytes, None]:
        """Yield an upload's bytes as they arrive, and then `END`. Raises `TransferFailed` if it is discarded."""
        offset = 0
        with subscribe_to_signals(upload.changed) as changed:
            while upload.is_open:
                changed.clear()
                chunk = await upload.read_unverified(offset)
                offset += len(chunk)
                for message in split_into_messages(chunk):
                    yield message
                if not chunk:
                    await changed.wait()
        if not upload.digest:
            raise TransferFailed("the upload was discarded")

        # The file has become a blob, from which the rest is read.
        async with aclosing(self._store.read(upload.digest, offset)) as chunks:
            async for chunk in chunks:
                for message in split_into_messages(chunk):
                    yield message
        yield END

    async def _receive(self, _caller: NodeId, _request: None, channel: Channel) -> None:
        """Store an upload that a voter is receiving. `Upload.append` gives up if it stalls."""
        upload = self._store.start_upload()
        try:
            await channel.accept()
            await upload.append(_receive_until_end(channel))
            await upload.finish()
        finally:
            await upload.discard()


class _SendingChannel:
    """The caller's end of a stream that carries messages only to the peer (`Channel`).

    The push waits for this stream, so `stall_timeout` expires if the peer takes too long over one message.
    """

    def __init__(self, messages: AsyncIterator[bytes], stall_timeout: asyncio.Timeout) -> None:
        self._messages = messages
        self._stall_timeout = stall_timeout

    async def accept(self) -> None:
        """Do nothing, because no client waits for the peer's acceptance."""

    async def send(self, message: bytes) -> None:
        """Ignore a message from the peer."""

    async def receive(self) -> bytes:
        """Return the next message for the peer. After the last one, wait until the peer's handler has returned."""
        loop = asyncio.get_running_loop()
        self._set_deadline(None)  # a client that pauses is no fault of the peer
        message = await anext(self._messages, None)
        self._set_deadline(loop.time() + STALL_S)
        if message is None:
            never: asyncio.Future[bytes] = loop.create_future()
            return await never
        return message

    def _set_deadline(self, at: float | None) -> None:
        # `receive` runs in a task of its own, which is cancelled only some time after the expiry.
        if not self._stall_timeout.expired():
            self._stall_timeout.reschedule(at)


async def _receive_until_end(channel: Channel) -> AsyncIterator[bytes]:
    while (message := await channel.receive()) != END:
        yield message
