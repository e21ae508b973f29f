"""What an agent and its traffic process do when the other one goes."""

import asyncio
import socket

from swarmlet.network.protocol.messages import ControlKind, read_messages, write_message


async def test_saying_something_to_one_who_has_just_gone_is_no_fault() -> None:
    """The agent hears of the end of its traffic process only after what it is doing now."""
    ours, theirs = socket.socketpair()
    reader, writer = await asyncio.open_unix_connection(sock=ours)
    write_message(writer, ControlKind.SILENT, "a")
    theirs.close()
    assert [kind async for kind, _ in read_messages(reader)] == []
    writer.close()
    for _ in range(5):
        await asyncio.sleep(0)

    write_message(writer, ControlKind.SILENT, "b")
    assert writer.is_closing()
