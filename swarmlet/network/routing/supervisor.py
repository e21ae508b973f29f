"""Keeps the node's data plane process running, and holds the agent's connection to it.

The process outlives the agent, so the supervisor connects to a running one before it starts a new one. It starts the
process once it is needed, restarts it when it exits, and kills it when it hangs. A process with another release or
configuration is asked to hand over to a successor. If it uses another message format, it is sent nothing else.
"""

import asyncio
import os
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

import structlog

from swarmlet.cluster.pki.peer_tls import PeerTlsContexts
from swarmlet.dataplane.launch import (
    OUTPUT_FILE_NAME,
    PREVIOUS_OUTPUT_SUFFIX,
    build_command_line,
    build_environment,
    launch_process,
    prepare_handover,
)
from swarmlet.dataplane.protocol.confirmations import read_peer_credentials
from swarmlet.dataplane.protocol.messages import (
    HEARTBEAT_INTERVAL_S,
    SOCKET_NAME,
    ControlKind,
    DataPlaneConfig,
    StartupState,
    read_messages,
    short_socket_path,
    write_message,
)

CONNECT_RETRY_S = 0.02
RECONNECT_DELAY_S = 0.1
START_RETRY_S = 1.0
STARTUP_GRACE_S = 5.0
SILENT_CHECKS_MAX = 6
"""The process is killed after this many heartbeat intervals without a message."""
NOT_RESPONDING_PROBLEM = "published ports: the data plane is not responding and receives no updates"
DISCONNECTED_HINT = f"reconnecting or restarting it now; after a crash, see {OUTPUT_FILE_NAME}{PREVIOUS_OUTPUT_SUFFIX}"

log = structlog.get_logger()


class ConnectionListener(Protocol):
    """Callbacks for events on the agent's connection to the data plane process."""

    def on_connected(self, writer: asyncio.StreamWriter) -> None:
        """Handle a new connection to a data plane process that uses this agent's message format."""

    def on_message(self, kind: str, fields: tuple[Any, ...]) -> None:
        """Handle a message from the data plane process."""

    def on_disconnected(self) -> None:
        """Handle the loss of the connection to the data plane process."""


class DataPlaneSupervisor:
    """Supervisor that starts, restarts and upgrades the node's data plane process."""

    def __init__(
        self,
        directory: Path,
        setup: DataPlaneConfig,
        contexts: PeerTlsContexts,
        listener: ConnectionListener,
        needed: asyncio.Event,
    ) -> None:
        self.needed = needed
        """Set once the node has DNS or traffic to serve. No data plane process is started before that."""
        self.writer: asyncio.StreamWriter | None = None
        """The connection to a process that understands this agent's messages."""
        self.pid = 0
        self.start_problem = ""
        self._directory = directory
        self._config = setup
        self._tls_contexts = contexts
        self._listener = listener
        self._outdated_writer: asyncio.StreamWriter | None = None
        """The connection to a process that must be replaced, for its release or settings. It may also be `writer`."""
        self._has_new_message = False
        """Whether the process has sent anything since the last check for a hang."""
        self._expects_heartbeats = False
        self._disconnected_at = time.monotonic()

    @property
    def is_missing(self) -> bool:
        """Whether the data plane process is needed but not connected."""
        return self.needed.is_set() and self.writer is None

    def is_current(self) -> bool:
        """Return whether no process is needed, or the process has this agent's release and configuration."""
        return not self.is_missing and self._outdated_writer is None

    def problem(self) -> str:
        """Return why no process is running, or an empty string."""
        is_overdue = self.is_missing and time.monotonic() - self._disconnected_at > STARTUP_GRACE_S
        return self.start_problem or (NOT_RESPONDING_PROBLEM if is_overdue else "")

    async def run(self) -> None:
        """Supervise the process until cancelled. Cancellation leaves the process running."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._stay_connected())
            group.create_task(self._kill_when_hung())

    def reconfigure(self, setup: DataPlaneConfig) -> None:
        """Replace the process if the configuration has changed. A disconnected process is checked on reconnection."""
        if setup != self._config:
            self._config = setup
            self._outdated_writer = self._outdated_writer or self.writer
            self.replace_if_outdated()

    def replace_if_outdated(self) -> None:
        """Ask the process to hand over to a successor if its release or configuration is outdated."""
        if self._outdated_writer is None:
            return
        log.info("data_plane_handover_requested", version=self._config.version)
        # If the process cannot start this release, `prepare_handover` sends it SIGTERM, and the agent starts a new one.
        can_start_successor = prepare_handover(self.pid)
        if can_start_successor:
            write_message(
                self._outdated_writer,
                ControlKind.START_SUCCESSOR,
                self._config,
                build_command_line(self._directory),
                build_environment(),
            )

    async def _stay_connected(self) -> None:
        """Connect to the data plane process and dispatch its messages. Reconnect whenever the connection ends."""
        while True:
            reader, writer = await self._connect()
            self.start_problem = ""
            connected_at = time.monotonic()
            self.pid, _ = read_peer_credentials(writer)
            self._expects_heartbeats = True

            try:
                async for kind, fields in read_messages(reader):
                    self._has_new_message = True
                    if kind == ControlKind.SETUP:
                        self._on_setup(writer, fields[0])
                    else:
                        self._listener.on_message(kind, fields)
            except Exception:
                log.exception("data_plane_message_invalid")
                await asyncio.sleep(START_RETRY_S)
            finally:
                self.writer = None
                self._outdated_writer = None
                self._expects_heartbeats = False
                self._disconnected_at = time.monotonic()
                self._listener.on_disconnected()
                writer.close()
            log.warning("data_plane_disconnected", hint=DISCONNECTED_HINT)
            if time.monotonic() < connected_at + START_RETRY_S:
                await asyncio.sleep(RECONNECT_DELAY_S)  # avoids a busy loop if the process closes every connection

    def _on_setup(self, writer: asyncio.StreamWriter, process_config: tuple[Any, ...]) -> None:
        """Handle the message in which the process reports its configuration, and replace an outdated process."""
        self._outdated_writer = writer if process_config != self._config else None
        self.replace_if_outdated()

        # A version is RELEASE/FORMAT. Only a process with this agent's message format can be sent messages.
        process_version = process_config[0]
        process_format = process_version.partition("/")[2]
        own_format = self._config.version.partition("/")[2]
        if process_format == own_format:
            self.writer = writer
            self._listener.on_connected(writer)

    async def _kill_when_hung(self) -> None:
        """Kill a silent process. This counts checks instead of time, because the agent itself may have stalled."""
        silent_checks = 0
        while True:
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)
            is_silent = self._expects_heartbeats and not self._has_new_message
            silent_checks = silent_checks + 1 if is_silent else 0
            self._has_new_message = False
            if silent_checks >= SILENT_CHECKS_MAX:
                log.error("data_plane_unresponsive", pid=self.pid, hint="killing and restarting it")
                silent_checks = 0
                self._expects_heartbeats = False
                with suppress(ProcessLookupError):
                    os.kill(self.pid, signal.SIGKILL)

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect to the data plane's Unix socket. If nothing listens there, start the process once it is needed."""
        child: subprocess.Popen[bytes] | None = None
        while True:
            try:
                with short_socket_path(self._directory, SOCKET_NAME) as path:
                    return await asyncio.open_unix_connection(path)
            except (FileNotFoundError, ConnectionRefusedError):
                await self.needed.wait()
                if child is None or child.poll() is not None:  # not started yet, or exited before it listened
                    child = await self._start(child)
                await asyncio.sleep(CONNECT_RETRY_S)
            except OSError as error:
                # The agent lacks a resource, such as file descriptors. The process may be running, so none is started.
                self._report_start_problem(f"can't be reached: {error}")
                await asyncio.sleep(START_RETRY_S)

    async def _start(self, failed_process: subprocess.Popen[bytes] | None) -> subprocess.Popen[bytes] | None:
        """Launch a process, or return None on failure. `failed_process` is an earlier one that exited at startup."""
        output_path = self._directory / OUTPUT_FILE_NAME
        if failed_process is not None:
            self._report_start_problem(
                f"exited at startup with status {failed_process.returncode}: see {output_path}{PREVIOUS_OUTPUT_SUFFIX}"
            )
            await asyncio.sleep(START_RETRY_S)
        startup_state = StartupState(self._config, self._tls_contexts.relay_pem, gate=self._tls_contexts.gate)
        try:
            return await asyncio.to_thread(
                launch_process, build_command_line(self._directory), build_environment(), startup_state, output_path
            )
        except OSError as error:
            self._report_start_problem(f"can't be started: {error}")
            await asyncio.sleep(START_RETRY_S)
            return None

    def _report_start_problem(self, problem: str) -> None:
        """Record why the process is unavailable, and log the reason if it is new."""
        problem = f"published ports: the data plane {problem}"
        if problem != self.start_problem:
            log.error("data_plane_unavailable", problem=problem)
        self.start_problem = problem
