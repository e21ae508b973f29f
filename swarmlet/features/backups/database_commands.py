"""Run the dump and load commands of backups in containers, as exec sessions without a client."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet._util.channel import Channel, run_with_background
from swarmlet.errors import escape_unprintable
from swarmlet.features.backups.calls import Database
from swarmlet.features.backups.dumps import Producer, Write, build_load_command
from swarmlet.features.databases.interface import NEEDS_RESTART, Command
from swarmlet.features.databases.temporary import build_temporary_template
from swarmlet.features.sessions.node_sessions import NodeSessions
from swarmlet.features.volumes.bundle_cache import BundleCache
from swarmlet.features.volumes.interfaces import ContainerLimits, HostPaths
from swarmlet.model.backups import BackupMethod
from swarmlet.model.ids import NodeId, ServiceId, TaskId, VolumeId, stack_of
from swarmlet.model.objects import Task
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.node.exec.frames import FrameType, SessionFailed, SessionFrame
from swarmlet.node.exec.requests import ExecRequest
from swarmlet.node.loop import NodeReconciler
from swarmlet.node.runtime import preludes
from swarmlet.node.runtime.interface import ContainerSpec
from swarmlet.node.runtime.secret_files import SecretFiles, secrets_tmpfs_dir
from swarmlet.node.tasks.private_values import TaskOutputFilter

READY_TIMEOUT_S = 120.0
READY_POLL_S = 0.5
LOAD_TIMEOUT_S = 12 * 3600.0
ERROR_BYTES_MAX = 8192
ERROR_LINES_MAX = 8
ERROR_CHARS_MAX = 400
QUEUED_FRAMES_MAX = 4


class CommandFailed(SessionFailed):
    """A command has exited with a status other than 0."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


class DatabaseCommands:
    """Runs database commands in containers for the backup worker. It implements the protocol `dumps.Containers`."""

    def __init__(
        self,
        node: NodeId,
        state: Callable[[], ClusterState],
        tasks: NodeReconciler,
        sessions: NodeSessions,
        bundles: BundleCache,
        stager: HostPaths,
        copies: ContainerLimits,
    ) -> None:
        self._node = node
        self._state = state
        self._tasks = tasks
        self._sessions = sessions
        self._bundles = bundles
        self._stager = stager
        self._copies = copies
        # The secrets of temporary load containers get their own directory, cleared of what a crashed agent left.
        directory = secrets_tmpfs_dir(NodeId(f"{node}-restores"), for_processes=False)
        self._files = SecretFiles(directory, for_processes=False)
        for leftover in self._files.tasks():
            self._files.remove(leftover)

    async def read_from_task(self, service: ServiceId, volume: VolumeId, command: Command, write: Write) -> None:
        """Run a command in this node's ready task of a service that mounts a volume, and pass on its output."""
        engine = await self._sessions.require_engine()
        for _ in range(int(READY_TIMEOUT_S / READY_POLL_S)):
            if (task := self._find_ready_task(service, volume)) and (container := self._tasks.container_of(task.id)):
                request = ExecRequest(command=command.argv, environment=command.environment)
                channel = _CommandChannel(write, partial(self._tasks.redact, task=task))
                await channel.run("dump", partial(engine.execute, container, request))
                return
            await asyncio.sleep(READY_POLL_S)
        raise SessionFailed(f"{service} has no ready task to dump: see 'swarmlet diagnose {service}'")

    async def load_directory(
        self, database: Database, method: BackupMethod, directory: Path, produce: Producer
    ) -> None:
        """Load a dump into an empty directory, in a temporary container. `produce` may be called twice."""
        command = build_load_command(method, database)
        # A built-in dump has everything. A hook may rely on what the image creates.
        is_hook = method is BackupMethod.HOOK
        if database.template.user:
            # The image's owner would prevent the start. The service's own volume may have got its owner in any way.
            engine = await self._sessions.require_engine()
            await engine.chown_to_user(directory, database.template)

        async with self.open_container(database, directory, keeps_image_scripts=is_hook) as container:
            try:
                await container.run("load", command, produce)
            except CommandFailed as error:
                if is_hook or error.status != NEEDS_RESTART:
                    raise
            else:
                return
        async with self.open_container(database, directory) as container:
            await container.run("load", command, produce)

    async def resolve_command(self, database: Database) -> TaskTemplate:
        """Return a service's template with the entry point and the command that its containers run."""
        engine = await self._sessions.require_engine()
        return preludes.resolve_command(database.template, await engine.describe_image(database.template))

    @asynccontextmanager
    async def open_container(
        self, database: Database, directory: Path, *, keeps_image_scripts: bool = False
    ) -> AsyncIterator["TemporaryContainer"]:
        """Run a service's container on a directory, without a network, for the duration of a block."""
        engine = await self._sessions.require_engine()
        template = build_temporary_template(database.template, database.target, keeps_image_scripts=keeps_image_scripts)
        temporary_task_id = TaskId(secrets.token_hex(8))
        # Collect the secret values to redact from errors, and the indexes of the service's bundles, which are the files
        # and directories that were uploaded with its stack.
        secret_contents = []
        bundle_indexes = {}
        for file in template.files:
            if file.secret:
                secret_contents.append(file.content)
            is_from_bundle = bool(file.path)
            if is_from_bundle:
                bundle_indexes[file.value] = file.content  # the bundle's id and its index
        redact = TaskOutputFilter(template.environment, secret_contents)
        mounts = {database.target: str(directory)}

        bundle_pins = ExitStack()
        try:
            # Provide the service's secrets, configs and bundles. Pinning keeps the bundles in the cache meanwhile.
            bundle_pins.enter_context(self._bundles.pin(bundle_indexes.keys()))
            for file in template.files:
                is_from_bundle = bool(file.path)
                if not is_from_bundle:
                    self._files.write(temporary_task_id, template.user, file, file.content)
            self._files.link_bundles(temporary_task_id, await self._bundles.unpack_all(template, bundle_indexes))
            files_dir = str(self._files.files_dir_for(temporary_task_id))
            # The container belongs to no task or service, so its ids are empty.
            spec = ContainerSpec(TaskId(""), ServiceId(""), "", template, volume_dirs=mounts, files_dir=files_dir)

            # The staged host paths are needed only until the container has started.
            async with asyncio.timeout(LOAD_TIMEOUT_S), AsyncExitStack() as container_cleanup:
                confined = self._copies.confine_temporary(stack_of(database.service), spec)
                spec = await container_cleanup.enter_async_context(confined)
                async with self._stager.stage(temporary_task_id, database.service, template.mounts) as staged_paths:
                    temporary = engine.run_temporary(replace(spec, staged_paths=staged_paths))
                    container = await container_cleanup.enter_async_context(temporary)
                yield TemporaryContainer(partial(engine.execute, container), redact)
        except TimeoutError:
            raise SessionFailed("the dump was not loaded in time") from None
        except OSError as error:
            raise SessionFailed(f"the service's secrets can't be written: {error}") from None
        finally:
            self._files.remove(temporary_task_id)
            bundle_pins.close()

    def _find_ready_task(self, service: ServiceId, volume: VolumeId) -> Task | None:
        """Return a ready task of the service that runs on this node and mounts the volume."""
        statuses = self._tasks.statuses()
        for stored in self._state().tasks_of(service):
            task = stored.value
            is_ready = task.node == self._node and task.may_start and task.id in statuses and statuses[task.id].ready
            if is_ready and any(ref.id == volume for ref in task.volumes.values()):
                return task
        return None


class TemporaryContainer(NamedTuple):
    """A running container that belongs to no task."""

    execute: Callable[[ExecRequest, Channel], Awaitable[int]]
    redact: Callable[[str], str]

    async def run(self, name: str, command: Command, produce: Producer | None = None) -> None:
        """Run a command with an optional input. Raises `SessionFailed`, in which `name` stands for the command."""
        request = ExecRequest(command=command.argv, environment=command.environment, stdin=produce is not None)
        await _CommandChannel(_discard, self.redact).run(name, partial(self.execute, request), produce)


async def _discard(_chunk: bytes) -> None:
    pass


class _CommandChannel:
    """The `Channel` of one exec session: stdin comes from a producer, stdout goes to a writer, and stderr is kept."""

    def __init__(self, write: Write, redact: Callable[[str], str]) -> None:
        self._write = write
        self._redact = redact
        self._stderr_tail = b""
        self._input = asyncio.Queue[bytes](QUEUED_FRAMES_MAX)

    async def run(
        self, name: str, execute: Callable[[Channel], Awaitable[int]], produce: Producer | None = None
    ) -> None:
        """Run the command, and raise `SessionFailed` with the redacted end of its stderr if it fails."""

        async def feed() -> None:
            if produce:
                await produce(lambda chunk: self._input.put(FrameType.INPUT.frame(chunk)))
                await self._input.put(FrameType.EOF.frame())

        async def wait() -> int:
            return await execute(self)  # the session calls this object's `receive` and `send` for its input and output

        if status := await run_with_background(wait(), feed()):
            lines = self._stderr_tail.decode(errors="replace").splitlines()
            if len(self._stderr_tail) == ERROR_BYTES_MAX:
                lines = lines[1:]  # the first line is truncated, and a partial secret would escape redaction
            redacted = " ".join(map(self._redact, lines[-ERROR_LINES_MAX:]))
            errors = escape_unprintable(" ".join(redacted.split()))[-ERROR_CHARS_MAX:]
            raise CommandFailed(f"the {name} command exited with status {status}: {errors or 'no message'}", status)

    async def accept(self) -> None:
        pass

    async def send(self, message: bytes) -> None:
        """Handle a frame from the command: pass its stdout on, and keep the end of its stderr."""
        frame = SessionFrame.parse(message)
        if frame.type is FrameType.OUTPUT:
            await self._write(frame.payload)
        else:
            self._stderr_tail = (self._stderr_tail + frame.payload)[-ERROR_BYTES_MAX:]

    async def receive(self) -> bytes:
        """Return the next frame of the command's input."""
        return await self._input.get()
