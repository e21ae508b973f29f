"""Run one health probe: a command in the container, an HTTP request or a TCP connect. Never raises.

HTTP is written by hand, since only the status line matters and a client library would add redirects, pools and cookies.
Statuses from 200 to 399 are healthy.

A result's message becomes part of the task's status, which is public. So it quotes no output, argument or query string.

Problems of the agent or engine give an inconclusive result. Otherwise a node that ran out of file descriptors or
stalled would restart all its healthy tasks.
"""

import asyncio
import errno
import socket
import time
from contextlib import suppress
from http.client import responses

from msgspec.structs import replace

from swarmlet.cluster.transport.proxy_protocol import LOCAL_HEADER
from swarmlet.model.observed import Address, Endpoint
from swarmlet.model.spec import CommandProbe, HttpProbe, TcpProbe
from swarmlet.node.contention import SLOWDOWN_MAX, DelayMeter, timeout_in_own_time
from swarmlet.node.runtime.interface import (
    LOOPBACK,
    PROBE_DSCP,
    ContainerFailed,
    ContainerRuntimeError,
    ExecTimedOut,
    Runtime,
    program_name,
)
from swarmlet.node.tasks.events import ProbeFinished, RunProbe
from swarmlet.node.tasks.health import ProbeVerdict

LOCAL_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EADDRNOTAVAIL)
"""Errors that mean that this node is out of resources, and say nothing about the task."""
LOOP_LAG_MAX_S = 0.5
"""If the timeout fires this late, the agent stalled and the task is not at fault."""
STATUS_LINE_BYTES_MAX = 4096
QUOTED_CHARS_MAX = 2048
ECN_BITS = 2
"""The bits of an IP header's TOS byte that follow the DSCP."""
BODY_TIMEOUT_S = 0.05
"""Timeout for reading a failed response's body, which is only used for diagnostics."""

EXIT_CODE_DESCRIPTIONS = {126: "a program that it needs can't be run", 127: "a program that it needs is missing"}
"""The conventional meanings of these exit codes."""


async def run_probe(request: RunProbe, runtime: Runtime, margin_s: float) -> ProbeFinished:
    """Run a probe and return its result. `margin_s` is extra time for the engine beyond a command's timeout."""
    due_at = time.monotonic() + request.timeout_s
    loop_lags_s = list[float]()
    # Measure event loop lag with a timer that is due together with the probe's timeout.
    timer = asyncio.get_running_loop().call_later(
        request.timeout_s, lambda: loop_lags_s.append(time.monotonic() - due_at)
    )

    output: list[str] = []
    exit_code = None
    try:
        match request.probe:
            case CommandProbe():
                verdict, message, exit_code = await _probe_command(request, request.probe, runtime, margin_s, output)
            case HttpProbe() | TcpProbe():
                verdict, message = await _probe_endpoint(request, request.probe, output)
                if verdict is ProbeVerdict.PASSED and not await _container_owns_port(request, runtime):
                    verdict = ProbeVerdict.FAILED
                    message = f"port {request.probe.port} is in use by another process on this host"
    finally:
        timer.cancel()

    # If the timer has fired, `loop_lags_s` holds its delay. A stalled agent may have caused the failure itself.
    if verdict is ProbeVerdict.FAILED and loop_lags_s and loop_lags_s[0] > LOOP_LAG_MAX_S:
        verdict = ProbeVerdict.INCONCLUSIVE
        message = f"this node's agent stalled for {loop_lags_s[0]:.1f} s"
    return ProbeFinished(request.run, verdict, message, request.readiness, "\n".join(output).strip(), exit_code)


async def run_patient_probe(
    request: RunProbe, runtime: Runtime, margin_s: float, measure_delay: DelayMeter
) -> ProbeFinished:
    """Run a probe whose timeout counts only its task's own time, and report the task's delay with a failure."""
    try:
        async with timeout_in_own_time(request.timeout_s, measure_delay):
            result = await run_probe(replace(request, timeout_s=SLOWDOWN_MAX * request.timeout_s), runtime, margin_s)
    except TimeoutError:
        message = f"no result within {request.timeout_s:g} s"
        return ProbeFinished(request.run, ProbeVerdict.FAILED, message, request.readiness)
    if result.verdict is not ProbeVerdict.FAILED:
        return result
    return replace(result, delay_share=await measure_delay())


async def _probe_command(
    request: RunProbe, probe: CommandProbe, runtime: Runtime, margin_s: float, output: list[str]
) -> tuple[ProbeVerdict, str, int | None]:
    """Run a command probe, and return its verdict, message and exit code. Its output is appended to `output`."""
    try:
        async with asyncio.timeout(request.timeout_s + margin_s):
            result = await runtime.execute(request.container, probe.argv, request.timeout_s)
    except (ExecTimedOut, ContainerFailed) as error:
        return ProbeVerdict.FAILED, str(error), None
    except (ContainerRuntimeError, TimeoutError) as error:
        return ProbeVerdict.INCONCLUSIVE, str(error), None
    output.append(result.output[:QUOTED_CHARS_MAX])
    if result.exit_code == 0:
        return ProbeVerdict.PASSED, "", 0
    exit_message = f"{program_name(probe.argv[0])} exited with status {result.exit_code}"
    return ProbeVerdict.FAILED, EXIT_CODE_DESCRIPTIONS.get(result.exit_code, exit_message), result.exit_code


async def _probe_endpoint(
    request: RunProbe, probe: HttpProbe | TcpProbe, output: list[str]
) -> tuple[ProbeVerdict, str]:
    """Run an HTTP or TCP probe, and return its verdict and message. The HTTP response is appended to `output`."""
    if request.endpoint is None:
        return ProbeVerdict.FAILED, f"port {probe.port} has no address yet"
    try:
        async with asyncio.timeout(request.timeout_s):
            if isinstance(probe, HttpProbe):
                proxy_header = LOCAL_HEADER if request.sends_proxy_header else b""
                return await _http_get(request.endpoint, probe.path, proxy_header, output)
            return await _tcp_connect(request.endpoint)
    except TimeoutError:
        return ProbeVerdict.FAILED, f"no response on port {probe.port} within {request.timeout_s:g} s"
    except OSError as error:
        if error.errno in LOCAL_ERRNOS:
            return ProbeVerdict.INCONCLUSIVE, f"this node can't probe: {error.strerror}"
        return ProbeVerdict.FAILED, f"port {probe.port}: {error.strerror or error}"


async def _container_owns_port(request: RunProbe, runtime: Runtime) -> bool:
    """Return whether the container itself owns the port; on the host network any process could."""
    endpoint = request.endpoint
    if endpoint is None or endpoint.host != LOOPBACK:
        return True
    return await runtime.is_listening_on_port(request.container, endpoint.port)


async def _connect(endpoint: Endpoint) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Open a connection whose packets are all marked as those of a probe."""
    sock = socket.socket(socket.AF_INET6 if ":" in endpoint.host else socket.AF_INET)
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, PROBE_DSCP << ECN_BITS)
        await asyncio.get_running_loop().sock_connect(sock, (endpoint.host, endpoint.port))
    except BaseException:
        sock.close()
        raise
    return await asyncio.open_connection(sock=sock, limit=STATUS_LINE_BYTES_MAX)


async def _tcp_connect(endpoint: Endpoint) -> tuple[ProbeVerdict, str]:
    _, writer = await _connect(endpoint)
    writer.transport.abort()
    return ProbeVerdict.PASSED, ""


async def _http_get(endpoint: Endpoint, path: str, proxy_header: bytes, output: list[str]) -> tuple[ProbeVerdict, str]:
    """Send a GET request and judge its status code. The status line and an error's body are appended to `output`."""
    reader, writer = await _connect(endpoint)
    try:
        head = f"GET {path} HTTP/1.1\r\nHost: {Address(endpoint.host, endpoint.port)}\r\n"
        writer.write(proxy_header + f"{head}User-Agent: swarmlet-probe\r\nConnection: close\r\n\r\n".encode())
        status_line = await reader.readuntil(b"\n")
        output.append(status_line.decode("latin-1").strip())
        if status_line.partition(b" ")[2].startswith((b"4", b"5")):
            output.append(await _read_body_start(reader))
    except (asyncio.IncompleteReadError, asyncio.LimitOverrunError):
        return ProbeVerdict.FAILED, f"no HTTP response from port {endpoint.target_port}"
    finally:
        writer.transport.abort()

    # The status line looks like "HTTP/1.1 200 OK".
    version, _, rest = status_line.decode("latin-1").strip().partition(" ")
    status = rest[:3]
    if not version.startswith("HTTP/") or not status.isdecimal():
        return ProbeVerdict.FAILED, f"no HTTP response from port {endpoint.target_port}"
    if 200 <= int(status) < 400:
        return ProbeVerdict.PASSED, ""
    # Viewers read this message, and the path may come from a variable.
    message = f"GET returned {status} {responses.get(int(status), '')}"
    return ProbeVerdict.FAILED, message.strip()


async def _read_body_start(reader: asyncio.StreamReader) -> str:
    """Read the start of the body, if it arrives promptly. Headers are skipped because they may hold cookies."""
    # Put back the status line's line break, so that a blank line ends the headers even if there are none.
    response = b"\r\n"
    with suppress(OSError):
        async with asyncio.timeout(BODY_TIMEOUT_S):
            while len(response) < 2 * QUOTED_CHARS_MAX and (chunk := await reader.read(QUOTED_CHARS_MAX)):
                response += chunk
    _headers, _, body = response.replace(b"\r", b"").partition(b"\n\n")
    return body[:QUOTED_CHARS_MAX].decode(errors="replace")
