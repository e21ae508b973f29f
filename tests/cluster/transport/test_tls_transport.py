"""The TLS transport against the standard library's blocking client."""

import asyncio
import os
import socket
import ssl
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from swarmlet.cluster.pki.peer_tls import load_chain_from_memory
from swarmlet.cluster.transport.tls_transport import CONTROL_RECORDS_MAX, TlsTransport
from tests.dataplane.ingress.ingress_builders import HOST, PEM, trusting_ssl_context
from tests.network.network_builders import DEADLINE_S, until

DATA = os.urandom(1_000_000)


class Recorder(asyncio.Protocol):
    def __init__(self) -> None:
        self.data = bytearray()
        self.events: list[str] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.events.append("made")

    def data_received(self, data: bytes) -> None:
        self.data += data

    def eof_received(self) -> None:
        self.events.append("eof")

    def connection_lost(self, exc: Exception | None) -> None:
        self.events.append("failed" if exc else "lost")


def a_server(recorder: Recorder, shutdown_timeout_s: float = DEADLINE_S) -> TlsTransport:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_chain_from_memory(context, PEM)
    return TlsTransport(recorder, context, is_server=True, shutdown_timeout_s=shutdown_timeout_s, account=None)


@asynccontextmanager
async def a_connection(
    server: TlsTransport, version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3
) -> AsyncIterator[ssl.SSLSocket]:
    near, far = socket.socketpair()
    far.settimeout(DEADLINE_S)
    context = trusting_ssl_context()
    context.maximum_version = version
    connecting = asyncio.to_thread(context.wrap_socket, far, server_hostname=HOST, suppress_ragged_eofs=False)
    client, _ = await asyncio.gather(connecting, server.accept(near, DEADLINE_S))
    with client:
        yield client
    server.abort()
    await asyncio.sleep(0)


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_bursts_arrive_whole_and_leave_small_buffers(version: ssl.TLSVersion) -> None:
    recorder = Recorder()
    server = a_server(recorder)
    async with a_connection(server, version) as client:
        await asyncio.to_thread(client.sendall, DATA)
        await until(lambda: len(recorder.data) == len(DATA))
        server.write(recorder.data)
        server.close()

        with client.makefile("rb") as stream:
            assert await asyncio.to_thread(stream.read) == DATA, "followed by close_notify"
        assert server.measure_memory() < 128 << 10


async def test_only_close_notify_is_an_eof() -> None:
    notified, truncated = Recorder(), Recorder()
    async with a_connection(a_server(notified)) as client:
        await asyncio.to_thread(client.unwrap)
        await until(lambda: "lost" in notified.events)
    async with a_connection(a_server(truncated)) as client:
        socket.socket.shutdown(client, socket.SHUT_WR)
        await until(lambda: "lost" in truncated.events)

    assert notified.events == ["made", "eof", "lost"]
    assert truncated.events == ["made", "lost"]


async def test_a_forged_record_fails_the_connection() -> None:
    recorder = Recorder()
    async with a_connection(a_server(recorder)) as client:
        os.write(client.fileno(), b"\x17\x03\x03\x00\x20" + bytes(32))
        await until(lambda: len(recorder.events) == 2)

    assert (recorder.events, recorder.data) == (["made", "failed"], b"")


async def test_closing_ends_even_if_the_peer_never_reads() -> None:
    recorder = Recorder()
    server = a_server(recorder, shutdown_timeout_s=0.01)
    async with a_connection(server):
        server.write(DATA)
        server.close()
        await until(lambda: "lost" in recorder.events)


@pytest.mark.parametrize(("sent", "error"), [(b"GET / HTTP/1.1\r\n\r\n", ssl.SSLError), (b"\x16", TimeoutError)])
async def test_a_failed_handshake_never_reaches_the_protocol(sent: bytes, error: type[OSError]) -> None:
    recorder = Recorder()
    near, far = socket.socketpair()
    with far:
        far.sendall(sent)
        with pytest.raises(error):
            await a_server(recorder).accept(near, 0.01 if error is TimeoutError else DEADLINE_S)
        await until(lambda: near.fileno() < 0)

    assert not recorder.events


async def test_an_oversized_handshake_is_refused() -> None:
    context = trusting_ssl_context()
    context.set_alpn_protocols([f"{number:0200}" for number in range(200)])
    near, far = socket.socketpair()
    far.settimeout(DEADLINE_S)
    connecting = asyncio.to_thread(context.wrap_socket, far, server_hostname=HOST)
    server = a_server(Recorder())

    outcomes = await asyncio.gather(connecting, server.accept(near, DEADLINE_S), return_exceptions=True)
    server.abort()
    await until(lambda: near.fileno() < 0)

    assert all(isinstance(outcome, OSError) for outcome in outcomes)
    assert "handshake is larger" in str(outcomes[1])


async def test_a_record_may_arrive_byte_by_byte_right_after_the_handshake() -> None:
    recorder = Recorder()
    server = a_server(recorder)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = trusting_ssl_context().wrap_bio(incoming, outgoing, server_hostname=HOST)
    near, far = socket.socketpair()
    far.settimeout(DEADLINE_S)
    with far:
        accepting = asyncio.create_task(server.accept(near, DEADLINE_S))
        while client.version() is None:
            try:
                client.do_handshake()
            except ssl.SSLWantReadError:
                far.sendall(outgoing.read())
                incoming.write(await asyncio.to_thread(far.recv, 65536))
        client.write(b"first")
        far.sendall(outgoing.read(outgoing.pending - 7))
        await accepting
        client.write(b"second")
        for byte in outgoing.read():
            server.data_received(bytes([byte]))
        server.abort()
        await until(lambda: "lost" in recorder.events)

    assert recorder.data == b"firstsecond"


async def test_endless_key_updates_end_the_connection_even_between_data() -> None:
    recorder = Recorder()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(DEADLINE_S)
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        client = await asyncio.create_subprocess_exec(
            "openssl", "s_client", "-connect", address, stdin=PIPE, stdout=DEVNULL, stderr=PIPE
        )
        accepted, _ = await asyncio.to_thread(listener.accept)
    assert client.stdin and client.stderr
    await a_server(recorder).accept(accepted, DEADLINE_S)

    for count in range(1, CONTROL_RECORDS_MAX + 1):
        client.stdin.write(b"k\n")  # the command for a KeyUpdate
        await asyncio.wait_for(client.stderr.readuntil(b"KEYUPDATE"), DEADLINE_S)
        client.stdin.write(b"x")
        await until(lambda: len(recorder.data) == count)  # noqa: B023
    await asyncio.wait_for(client.communicate(b"k\n"), DEADLINE_S)
    await until(lambda: len(recorder.events) > 1)

    assert recorder.events == ["made", "failed"]
