"""Starts real data plane processes and lets a test act as their agent."""

import asyncio
import subprocess
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from lab.certificates import CA
from lab.ports import a_free_port
from swarmlet.dataplane.launch import OUTPUT_FILE_NAME, build_command_line, build_environment, launch_process
from swarmlet.dataplane.protocol.messages import (
    SOCKET_NAME,
    ControlKind,
    DataPlaneConfig,
    StartupState,
    read_messages,
    short_socket_path,
)
from swarmlet.model.ids import Address, NodeId
from tests.network.network_builders import ALICE, DEADLINE_S, until

Said = AsyncGenerator[tuple[str, tuple[Any, ...]], None]


class DataPlaneHost:
    """A data directory and the data plane processes started for it."""

    def __init__(self, directory: Path, node: NodeId = ALICE) -> None:
        self.directory = directory
        self.setup = DataPlaneConfig("1", node, "127.0.0.1", Address("127.0.0.1", a_free_port()), 60.0, 1_024)
        self.started: list[subprocess.Popen[bytes]] = []
        self._credentials = CA.credentials(node)

    def another(self, node: NodeId) -> "DataPlaneHost":
        """Return a second node, whose processes end with this one's."""
        other = DataPlaneHost(self.directory / node, node)
        other.directory.mkdir()
        other.started = self.started
        return other

    def start(self) -> subprocess.Popen[bytes]:
        start = StartupState(self.setup, self._credentials.pem)
        process = launch_process(
            build_command_line(self.directory), build_environment(), start, self.directory / OUTPUT_FILE_NAME
        )
        self.started.append(process)
        return process

    @asynccontextmanager
    async def agent(
        self,
    ) -> AsyncIterator[tuple[asyncio.StreamWriter, Said]]:
        """Connect as the agent, and yield the writer and the stream of received messages."""
        await until((self.directory / SOCKET_NAME).exists)
        with short_socket_path(self.directory, SOCKET_NAME) as path:
            reader, writer = await asyncio.open_unix_connection(path)
        reported = read_messages(reader)
        try:
            yield writer, reported
        finally:
            await reported.aclose()
            writer.close()
            await writer.wait_closed()


async def wait_for_message(reported: Said, kind: ControlKind, argument: str = "") -> tuple[Any, ...]:
    async with asyncio.timeout(DEADLINE_S):
        async for found, what in reported:
            if found == kind and argument in str(what):
                return what
    raise AssertionError(f"it ended without a {kind}")
