"""Measure a task that is not ready yet, for `misconfiguration`: its sockets, CPU time, log and HTTP responses."""

import asyncio
import re
from collections.abc import Container
from contextlib import aclosing
from ipaddress import ip_address
from pathlib import Path

from swarmlet.model.ids import Address, TaskId
from swarmlet.node.runtime.connections import TCP_ESTABLISHED, list_unused_connections
from swarmlet.node.runtime.interface import ContainerId, ContainerRuntimeError, Runtime
from swarmlet.node.runtime.listeners import read_proc_listeners
from swarmlet.node.tasks.misconfiguration import SAMPLE_INTERVAL_S, HttpAnswer, Listener, SampleRequest, StartupSample

SAMPLE_TIMEOUT_S = 4.0
HTTP_TIMEOUT_S = 2.0
HTTP_PORTS_MAX = 8
HEAD_BYTES_MAX = 16_384
NODE_DNS_ADDRESS = ip_address("127.0.0.11")
"""The node's DNS server listens here in every task's network."""

_STATUS_LINE = re.compile(rb"HTTP/\d\.\d (\d{3})")
_METRICS_TYPE = re.compile(rb"(?im)^content-type:.*(openmetrics|version=\d+\.\d+\.\d+)")
"""Matches the media types of OpenMetrics and Prometheus. Many exporters serve them under every path."""


async def take_sample(
    request: SampleRequest, task: TaskId, container: ContainerId, runtime: Runtime
) -> StartupSample | None:
    """Measure a running task. Return None if a measurement fails, since a partial sample could mislead."""
    try:
        async with asyncio.timeout(SAMPLE_TIMEOUT_S):
            return await _measure(request, task, container, runtime)
    except (ContainerRuntimeError, OSError):
        return None


async def _measure(
    request: SampleRequest, task: TaskId, container: ContainerId, runtime: Runtime
) -> StartupSample | None:
    usage = (await runtime.usage()).get(task)
    if usage is None:
        return None
    async with aclosing(runtime.logs(container, 1, follow=False)) as lines:
        logged_at = [line.at async for line in lines]

    listeners = frozenset[Listener]()
    has_active_connection = False
    # Sockets are measured only if the task has a network of its own, and its process is visible from this host.
    if request.address and (pid := (await runtime.read_diagnostics(container)).pid):
        unused_inodes = await asyncio.to_thread(list_unused_connections, pid, SAMPLE_INTERVAL_S)
        listeners, has_active_connection = await asyncio.to_thread(
            read_sockets, Path(f"/proc/{pid}/net"), unused_inodes
        )

    # The requests come last, so that the other measurements do not include their effects.
    ports = request.http_ports[:HTTP_PORTS_MAX]
    answers = await asyncio.gather(*(request_root_page(Address(request.address, port)) for port in ports))
    answers_by_port = dict(zip(ports, answers, strict=True))
    return StartupSample(usage.cpu_s, max(logged_at, default=None), listeners, has_active_connection, answers_by_port)


def read_sockets(directory: Path, unused_inodes: Container[int] = ()) -> tuple[frozenset[Listener], bool]:
    """Return the listeners in a `/proc/PID/net` directory, and whether an outbound connection is in use. Blocks."""
    tables = [directory / "tcp", directory / "tcp6"]
    listeners = set()
    for listening in read_proc_listeners(tables):
        if listening.address != NODE_DNS_ADDRESS:
            listeners.add(Listener(listening.port, listening.address))

    # An accepted connection has the local port of its listener.
    listening_ports = {listener.port for listener in listeners}
    connections = read_proc_listeners(tables, TCP_ESTABLISHED)
    outbound_inodes = [connection.inode for connection in connections if connection.port not in listening_ports]
    has_active_connection = any(inode not in unused_inodes for inode in outbound_inodes)
    return frozenset(listeners), has_active_connection


async def request_root_page(address: Address) -> HttpAnswer | None:
    """Send `GET /` to an address, and return None unless it responds with HTTP."""
    request = f"GET / HTTP/1.1\r\nHost: {address}\r\nUser-Agent: swarmlet-probe\r\nConnection: close\r\n\r\n"
    try:
        async with asyncio.timeout(HTTP_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(address.host, address.port, limit=HEAD_BYTES_MAX)
            try:
                writer.write(request.encode())
                head = await reader.readuntil(b"\r\n\r\n")
            finally:
                writer.transport.abort()
    except (OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
        return None
    status_line = _STATUS_LINE.match(head)
    if status_line is None:
        return None
    return HttpAnswer(int(status_line[1]), is_metrics=_METRICS_TYPE.search(head) is not None)
