"""The two ways to a volume's data: the jailed program, and the containers that mount it."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from pathlib import PurePosixPath
from typing import NamedTuple, TypeVar

from msgspec import DecodeError, json

from swarmlet.features.rehearsals.calls import LineBuffer, MeasurementFailed
from swarmlet.features.rehearsals.disk.messages import PROGRAM, DataDirectory, FindServers, Request
from swarmlet.features.rehearsals.servers.session import Execute
from swarmlet.features.sessions.node_sessions import NodeSessions
from swarmlet.features.volumes.interfaces import VolumeFiles
from swarmlet.model.objects import Task
from swarmlet.model.volumes import Volume
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.interface import ContainerState

T = TypeVar("T")
DATA_DIRECTORIES_MAX = 64


class Candidate(NamedTuple):
    """A running container that may have a server on a data directory."""

    task: Task
    execute: Execute
    directory: str
    """As the container sees it."""


class VolumeAccess:
    """Reaches the volumes on this node. Its methods raise `SwarmletError`, and their callers set the deadlines."""

    def __init__(self, volume_files: VolumeFiles, tasks: LocalTaskTable, sessions: NodeSessions) -> None:
        self._volume_files = volume_files
        self._tasks = tasks
        self._sessions = sessions

    async def inspect(self, volume: Volume, request: Request, answer_type: type[T]) -> AsyncGenerator[T, None]:
        """Yield the answers of the jailed program. Use `contextlib.aclosing`."""
        buffer = LineBuffer()
        async with self._volume_files.inspect(volume.ref, PROGRAM) as job:
            await job.write(json.encode(request))
            job.close_input()
            while chunk := await job.read():
                for line in buffer.feed(chunk):
                    try:
                        yield json.decode(line, type=answer_type)
                    except DecodeError:
                        raise MeasurementFailed("the program that reads it gave an invalid answer") from None
            await job.wait()

    async def find_data_directories(self, volume: Volume) -> list[DataDirectory]:
        """Return the data directories of database servers on a volume."""
        directories: list[DataDirectory] = []
        async with aclosing(self.inspect(volume, FindServers(), list[DataDirectory])) as answers:
            async for answer in answers:
                directories += answer
                if len(directories) > DATA_DIRECTORIES_MAX:
                    raise MeasurementFailed(f"it has the files of more than {DATA_DIRECTORIES_MAX} database servers")
        return directories

    async def list_candidates(self, volume: Volume, directory: DataDirectory) -> list[Candidate]:
        """Return the running containers of the volume's stack that can write to a data directory."""
        runners = self._tasks.find_writers([volume.id])
        if runners is None:
            raise MeasurementFailed("its node has not listed its containers yet")
        candidates = []
        for runner in runners:
            task = runner.task_state.task
            container = runner.task_state.container
            is_running = runner.task_state.container_state is ContainerState.RUNNING
            if not (task and container and is_running) or task.service.partition(".")[0] != volume.stack:
                continue
            execute = partial((await self._sessions.require_engine()).execute, container)
            for target, ref in task.volumes.items():
                if ref.id == volume.id:
                    candidates.append(Candidate(task, execute, str(PurePosixPath(target, directory.path))))
        return candidates
