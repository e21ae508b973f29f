"""Sessions that carry an archive to or from the client, and are audited."""

from collections.abc import AsyncIterator, Awaitable, Callable

from aiohttp import web

from swarmlet._util.channel import Channel
from swarmlet.api.access.auditing import ALREADY_AUDITED, record_request
from swarmlet.api.access.callers import CALLER
from swarmlet.api.call import Call
from swarmlet.api.session_upgrade import run_upgraded_session
from swarmlet.node.exec.frames import PAYLOAD_BYTES_MAX, FrameType, SessionFrame


async def send_output(client: Channel, content: bytes, kind: FrameType = FrameType.OUTPUT) -> None:
    """Send bytes to a session's client, in frames of the allowed size."""
    for start in range(0, len(content), PAYLOAD_BYTES_MAX):
        await client.send(kind.frame(content[start : start + PAYLOAD_BYTES_MAX]))


async def read_input(client: Channel) -> AsyncIterator[bytes]:
    """Yield a session's input until its `EOF` frame."""
    while (frame := SessionFrame.parse(await client.receive())).type is not FrameType.EOF:
        if frame.type is FrameType.INPUT:
            yield frame.payload


async def run_transfer(call: Call, description: str, transfer: Callable[[Channel], Awaitable[None]]) -> web.Response:
    """Run a session that is audited before it begins and after it ends."""
    audit = call.agent.audit
    record_fields = (audit, call.principal, call.request[CALLER].source, call.request.method, call.request.path)

    async def handle_session(client: Channel) -> None:
        record_request(*record_fields, "done", reason=f"{description} begins")
        await audit.flush()
        call.request[ALREADY_AUDITED] = True
        outcome = "was interrupted"
        try:
            await client.accept()
            await client.send(FrameType.OPENED.frame())
            await transfer(client)
            outcome = "is complete"
            await client.send(FrameType.EXIT.frame(b"\0"))  # exit status 0
        finally:
            record_request(*record_fields, "done", reason=f"{description} {outcome}")

    return await run_upgraded_session(call.request, handle_session)
