"""Tests for HTTP and TCP probes against real sockets, and command probes on the fake runtime."""

import asyncio
import re
import resource
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from swarmlet.cluster.transport.proxy_protocol import LOCAL_HEADER
from swarmlet.model.observed import Endpoint
from swarmlet.model.spec import CommandProbe, HttpProbe, Probe, TcpProbe
from swarmlet.node.runtime.interface import ContainerId, ContainerSpec, ExecResult, ExecTimedOut
from swarmlet.node.tasks.events import RunProbe
from swarmlet.node.tasks.health import ProbeVerdict
from swarmlet.node.tasks.probes import run_probe
from tests.node.node_builders import a_task
from tests.node.runtime.fake_runtime import FakeRuntime


@asynccontextmanager
async def a_server(answer: bytes | None) -> AsyncIterator[tuple[Endpoint, list[bytes]]]:
    """Run a server that sends `answer` on each connection. With None, it reads and never responds."""
    requests: list[bytes] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            requests.append(await reader.readuntil(b"close\r\n\r\n"))
            if answer is not None:
                writer.write(answer)
                await writer.drain()
            else:
                await reader.read()
        except (asyncio.IncompleteReadError, ConnectionError):
            pass
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        yield Endpoint(target_port=80, host="127.0.0.1", port=server.sockets[0].getsockname()[1]), requests


async def _probe(
    probe: Probe, endpoint: Endpoint | None = None, timeout_s: float = 5.0, runtime: FakeRuntime | None = None
) -> tuple[ProbeVerdict, str]:
    request = RunProbe(7, probe, ContainerId("fake-1"), endpoint, timeout_s)
    answer = await run_probe(request, runtime or FakeRuntime(), margin_s=1.0)
    assert answer.run == 7
    return answer.verdict, answer.message


async def test_http_probe_requests_the_path_and_reads_only_the_status() -> None:
    async with a_server(b"HTTP/1.1 204 No Content\r\n\r\n") as (endpoint, requests):
        assert await _probe(HttpProbe(port=80, path="/ready?x=1"), endpoint) == (ProbeVerdict.PASSED, "")

        assert requests[0].startswith(b"GET /ready?x=1 HTTP/1.1\r\nHost: 127.0.0.1:")


async def test_probe_sends_a_local_proxy_protocol_header_when_configured() -> None:
    async with a_server(b"HTTP/1.1 200 OK\r\n\r\n") as (endpoint, requests):
        request = RunProbe(7, HttpProbe(port=80), ContainerId("fake-1"), endpoint, 5.0, sends_proxy_header=True)

        assert (await run_probe(request, FakeRuntime(), margin_s=1.0)).verdict is ProbeVerdict.PASSED
        assert requests[0].startswith(LOCAL_HEADER + b"GET / HTTP/1.1")


@pytest.mark.parametrize(
    ("answer", "verdict", "message"),
    [
        (b"HTTP/1.0 200 OK\r\n", ProbeVerdict.PASSED, ""),
        (b"HTTP/1.1 302 Found\r\n", ProbeVerdict.PASSED, ""),
        (b"HTTP/1.1 503 Service Unavailable\r\n", ProbeVerdict.FAILED, "GET returned 503 Service Unavailable"),
        (b"HTTP/1.1 404\r\n", ProbeVerdict.FAILED, "GET returned 404 Not Found"),
        (b"SSH-2.0-OpenSSH\r\n", ProbeVerdict.FAILED, "no HTTP response from port 80"),
        (b"x" * 10_000 + b"\n", ProbeVerdict.FAILED, "no HTTP response from port 80"),
        (b"", ProbeVerdict.FAILED, "no HTTP response from port 80"),
        (b"HTTP/1.1 \xb200 OK\r\n", ProbeVerdict.FAILED, "no HTTP response from port 80"),
    ],
)
async def test_http_is_healthy_from_200_to_399(answer: bytes, verdict: ProbeVerdict, message: str) -> None:
    async with a_server(answer) as (endpoint, _):
        assert await _probe(HttpProbe(port=80), endpoint) == (verdict, message)


async def test_probe_of_a_hung_server_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "swarmlet.node.tasks.probes.LOOP_LAG_MAX_S", 60.0
    )  # a pause of this process would make the probe inconclusive
    async with a_server(None) as (endpoint, _):
        verdict, message = await _probe(HttpProbe(port=80), endpoint, timeout_s=0.05)

    assert (verdict, message) == (ProbeVerdict.FAILED, "no response on port 80 within 0.05 s")


async def test_tcp_is_healthy_when_the_port_accepts() -> None:
    async with a_server(b"") as (endpoint, _):
        assert await _probe(TcpProbe(port=80), endpoint) == (ProbeVerdict.PASSED, "")

    verdict, message = await _probe(TcpProbe(port=80), endpoint)
    assert verdict is ProbeVerdict.FAILED and message.startswith("port 80: ")


async def test_probe_of_a_port_without_an_address_fails_with_a_message() -> None:
    assert await _probe(TcpProbe(port=80)) == (ProbeVerdict.FAILED, "port 80 has no address yet")


async def _a_running_container() -> FakeRuntime:
    runtime = FakeRuntime()
    task = a_task()
    await runtime.start(await runtime.create(ContainerSpec(task.id, task.service, "c", task.template)))
    return runtime


async def test_a_command_is_healthy_when_it_exits_with_0() -> None:
    runtime = await _a_running_container()
    probe = CommandProbe(argv=("check", "-x"))
    assert await _probe(probe, runtime=runtime) == (ProbeVerdict.PASSED, "")

    runtime.exec_handler = lambda _task, _argv: ExecResult(2, "looking\nno disk left\n")

    assert await _probe(probe, runtime=runtime) == (ProbeVerdict.FAILED, "check exited with status 2")


async def test_command_timeout_fails_and_an_engine_outage_is_inconclusive() -> None:
    runtime = await _a_running_container()
    probe = CommandProbe(argv=("check",))

    def hang(_task: object, _argv: object) -> ExecResult:
        raise TimeoutError

    runtime.exec_handler = hang
    assert await _probe(probe, runtime=runtime) == (ProbeVerdict.FAILED, "check timed out after 5 s")

    runtime.unavailable = "connection refused"
    verdict, message = await _probe(probe, runtime=runtime)
    assert verdict is ProbeVerdict.INCONCLUSIVE and "connection refused" in message


async def test_descriptor_exhaustion_on_the_node_is_inconclusive() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))  # already open descriptors stay open
    try:
        verdict, message = await _probe(TcpProbe(port=80), Endpoint(target_port=80, host="127.0.0.1", port=1))
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

    assert (verdict, message) == (ProbeVerdict.INCONCLUSIVE, "this node can't probe: Too many open files")


async def test_timeout_during_an_agent_stall_is_inconclusive() -> None:
    began = time.monotonic()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = Endpoint(target_port=80, host="127.0.0.1", port=silent.getsockname()[1])
        probing = asyncio.create_task(_probe(HttpProbe(port=80), endpoint, timeout_s=0.1))
        await asyncio.sleep(0)  # the probe has started, and none of its timers can fire before the stall
        time.sleep(0.8)  # noqa: ASYNC251  (this is the stall)

        verdict, message = await probing

    stood = re.fullmatch(r"this node's agent stalled for (\d+\.\d) s", message)
    assert verdict is ProbeVerdict.INCONCLUSIVE and stood is not None
    assert 0.7 <= float(stood[1]) < time.monotonic() - began


async def test_missing_probe_program_is_reported() -> None:
    runtime = await _a_running_container()
    runtime.exec_handler = lambda _task, _argv: ExecResult(127, "sh: curl: not found\n")

    answer = await _probe(CommandProbe(argv=("sh", "-c", "curl localhost")), runtime=runtime)

    assert answer == (ProbeVerdict.FAILED, "a program that it needs is missing")


async def test_probe_fails_if_another_program_owns_the_host_port() -> None:
    runtime = FakeRuntime()
    async with a_server(b"") as (endpoint, _):
        runtime.foreign_ports.add(endpoint.port)

        answer = await _probe(TcpProbe(port=80), endpoint, runtime=runtime)

    assert answer == (ProbeVerdict.FAILED, "port 80 is in use by another process on this host")


async def test_failed_response_is_kept_verbatim_without_headers() -> None:
    async with a_server(b"HTTP/1.1 503 Busy\r\nSet-Cookie: a=b\r\n\r\nno database") as (endpoint, _):
        answer = await run_probe(RunProbe(7, HttpProbe(port=80), ContainerId("c"), endpoint, 5.0), FakeRuntime(), 1.0)

    assert (answer.message, answer.output) == (
        "GET returned 503 Service Unavailable",
        "HTTP/1.1 503 Busy\nno database",
    )


async def test_t6_12_a_message_quotes_no_path_query_or_reason_phrase() -> None:
    async with a_server(b"HTTP/1.1 500 hunter2\r\n") as (endpoint, _):
        answer = await _probe(HttpProbe(port=80, path="/hunter2?token=hunter2"), endpoint)

    assert answer == (ProbeVerdict.FAILED, "GET returned 500 Internal Server Error")


@pytest.mark.parametrize("argv", [("check", "hunter2"), ("check hunter2",), ("PASSWORD=hunter2 check",)])
async def test_t6_12_a_message_quotes_no_argument_or_output(argv: tuple[str, ...]) -> None:
    runtime = await _a_running_container()
    runtime.exec_handler = lambda _task, _argv: ExecResult(1, "hunter2")

    answer = await run_probe(
        RunProbe(7, CommandProbe(argv=argv), next(iter(runtime.containers)), None, 5.0), runtime, 1.0
    )

    assert "hunter2" not in answer.message + str(ExecTimedOut(argv, 5.0))
    assert answer.output == "hunter2"
