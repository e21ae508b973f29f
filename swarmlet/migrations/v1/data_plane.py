"""Replace version 1's data plane process without refusing a connection.

That process passes its listeners and tables to any successor that it is told to start. Its tables are arrays that have
since lost fields in the middle, so the successor is this module: `python -m … DIRECTORY` converts the tables on its
standard input, and then becomes a present data plane process.
"""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgpack
import structlog

from swarmlet._util.syscalls import memfd_create
from swarmlet.dataplane.launch import build_command_line, build_environment, prepare_handover
from swarmlet.dataplane.protocol.confirmations import read_peer_credentials
from swarmlet.dataplane.protocol.messages import (
    SOCKET_NAME,
    ControlKind,
    DataPlaneConfig,
    StartupState,
    protocol_version,
    read_messages,
    short_socket_path,
    write_message,
)

MODULE = "swarmlet.migrations.v1.data_plane"
RESPONSE_TIMEOUT_S = 30.0
DRAIN_TIMEOUT_S = 5.0
RECONNECT_DELAY_S = 1.0
READ_BYTES = 64 * 1024
SUCCESSOR_FAILED_EVENTS = ("data_plane_successor_failed", "data_plane_successor_not_started")

# The positions of the removed fields in version 1's arrays.
SETUP_LINKS = slice(9, 11)
ENDPOINT_WEIGHT = slice(11, 12)
BALANCING_METHOD = slice(1, 4)
OPEN_PORT_REASON = slice(2, 3)
BACKEND_SHARE = slice(2, 3)

Row = tuple[Any, ...]

log = structlog.get_logger()


class _Connection(NamedTuple):
    """A connection to a data plane process, in the role of its agent."""

    pid: int
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


async def keep_serving(data_dir: Path) -> None:
    """Stand in for the agent until cancelled, since a data plane closes its ports when its agent stays away.

    Run it only while the cluster moves no task, and cancel it before `replace_process`.
    """
    while True:
        with suppress(OSError):  # a node that has nothing to serve has no data plane
            async with _connect(data_dir) as connection:
                await _wait_until_closed(connection)
        await asyncio.sleep(RECONNECT_DELAY_S)


async def replace_process(data_dir: Path) -> None:
    """Hand the traffic of version 1's data plane over to a present one. Does nothing if no such process runs.

    If the handover fails, the process is told to drain and the agent starts a new one, because the two would
    misread each other. Raises `OSError`.
    """
    with suppress(FileNotFoundError, ConnectionRefusedError):
        async with _connect(data_dir) as connection:
            try:
                is_replaced = await asyncio.wait_for(_hand_over(data_dir, connection), RESPONSE_TIMEOUT_S)
            except TimeoutError:
                is_replaced = False
            if not is_replaced:
                await _stop(connection)


def convert_startup_state(packed: bytes) -> StartupState:
    """Convert the state that version 1 passes to its successor. The setup is ours, and has been passed through."""
    start = StartupState.unpack(packed)
    return start._replace(
        table=_convert_table(start.table) if start.table else b"",
        names=_convert_discovery(start.names),
        rules=_convert_rules(*start.rules) if start.rules else (),
    )


@asynccontextmanager
async def _connect(data_dir: Path) -> AsyncIterator[_Connection]:
    with short_socket_path(data_dir, SOCKET_NAME) as path:
        reader, writer = await asyncio.wait_for(asyncio.open_unix_connection(path), RESPONSE_TIMEOUT_S)
    try:
        yield _Connection(read_peer_credentials(writer)[0], reader, writer)
    finally:
        writer.close()


async def _wait_until_closed(connection: _Connection) -> None:
    with suppress(ConnectionError):
        while await connection.reader.read(READ_BYTES):
            pass


def _is_version_1(setup: Row) -> bool:
    """Tell the versions apart by the field that was `is_direct`, and now is a port."""
    return isinstance(setup[SETUP_LINKS.start], bool)


async def _hand_over(data_dir: Path, connection: _Connection) -> bool:
    """Let a process of version 1 start its successor. Return False if it goes on serving."""
    async for kind, fields in read_messages(connection.reader):
        if kind == ControlKind.SETUP:
            if not _is_version_1(fields[0]):
                return True
            if not prepare_handover(connection.pid):
                return False
            _request_successor(data_dir, connection, fields[0])
        elif kind == ControlKind.LOG and fields[1] in SUCCESSOR_FAILED_EVENTS:
            return False
    return True  # a process closes the connection when it drains


def _request_successor(data_dir: Path, connection: _Connection, old_setup: Row) -> None:
    setup = DataPlaneConfig.from_wire(_without(old_setup, SETUP_LINKS))
    # The agent finds that this is not its release, and replaces the successor with one that has its own settings.
    setup = setup._replace(version=protocol_version("migrated"))
    command = [sys.executable, "-P", "-m", MODULE, str(data_dir)]
    write_message(connection.writer, ControlKind.START_SUCCESSOR, setup, command, build_environment())


async def _stop(connection: _Connection) -> None:
    """Make a process release its ports. It is killed only if it does not react, since its clients can finish."""
    log.error("data_plane_handover_failed", hint="ports are closed until the agent has started a new process")
    with suppress(ProcessLookupError):
        os.kill(connection.pid, signal.SIGTERM)
        try:
            await asyncio.wait_for(_wait_until_closed(connection), DRAIN_TIMEOUT_S)
        except TimeoutError:
            os.kill(connection.pid, signal.SIGKILL)


def _without(row: Row, removed: slice) -> Row:
    """Remove fields from an array, which may already lack them as trailing defaults."""
    return (*row[: removed.start], *row[removed.stop :])


def _convert_table(packed: bytes) -> bytes:
    *head, routes = msgpack.unpackb(packed, use_list=False)
    converted_routes = [(published, _convert_route(*route)) for published, route in routes]
    return bytes(msgpack.packb((*head, converted_routes)))


def _convert_route(
    service: str, endpoints: Row, unheard: Row = (), callers: Row | None = None, sleeps: bool = False, choice: Row = ()
) -> Row:
    converted_endpoints = [_without(endpoint, ENDPOINT_WEIGHT) for endpoint in endpoints]
    return service, converted_endpoints, unheard, callers, sleeps, _without(choice, BALANCING_METHOD)


def _convert_rules(version: Row, is_up_to_date: bool, rules: Row) -> Row:
    converted_rules = []
    for host, path, backends, *other_fields in rules:
        # A second backend was a canary, and a redirect has none.
        backend = _without(backends[0], BACKEND_SHARE) if backends else None
        converted_rules.append((host, path, backend, *other_fields))
    return version, is_up_to_date, converted_rules


def _convert_discovery(messages: tuple[Row, ...]) -> tuple[Row, ...]:
    match messages:
        case (services, local_tasks, nodes, (policy, is_up_to_date)):
            return services, local_tasks, nodes, (_convert_egress_policy(*policy), is_up_to_date)
        case _:
            return messages


def _convert_egress_policy(nodes: Row, agent_ports: Row, public: Row, services: dict[str, Row], taken: Row) -> Row:
    converted_services = {}
    for service, (open_ports, *other_fields) in services.items():
        converted_services[service] = (_convert_open_ports(open_ports), *other_fields)
    return nodes, agent_ports, _convert_open_ports(public), converted_services, _convert_open_ports(taken)


def _convert_open_ports(ports: Row) -> Row:
    return tuple(_without(port, OPEN_PORT_REASON) for port in ports)


def _become_successor(data_dir: Path) -> None:
    """Execute the present data plane with the converted state as its input. It inherits the listeners."""
    start = convert_startup_state(sys.stdin.buffer.read())
    with os.fdopen(memfd_create("start"), "w+b") as file:
        file.write(start.pack())
        file.seek(0)
        os.dup2(file.fileno(), sys.stdin.fileno())
    command = build_command_line(data_dir)
    os.execv(command[0], command)


if __name__ == "__main__":
    _become_successor(Path(sys.argv[1]))
