"""Dispatch session requests for Podman containers. Imported lazily, on the first session."""

import asyncio
import socket
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

from swarmlet._util.channel import Channel
from swarmlet.model.spec import TaskTemplate
from swarmlet.node.exec.authorized import AuthorizedSessionRequest
from swarmlet.node.exec.frames import SessionFailed
from swarmlet.node.exec.requests import DEBUG_PULL_TIMEOUT_S, ExecRequest
from swarmlet.node.runtime.image_source import ImageProvider
from swarmlet.node.runtime.interface import ContainerId, ContainerSpec, ImageDescription, Runtime
from swarmlet.node.runtime.podman.docker_dns import container_network_namespace
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.execs import ExecRunner
from swarmlet.node.runtime.podman.observer import ContainerObserver
from swarmlet.node.runtime.podman.sessions.cleanup import SessionCleaner
from swarmlet.node.runtime.podman.sessions.copying import download_from_container, upload_to_container
from swarmlet.node.runtime.podman.sessions.interactive import InteractiveSessions
from swarmlet.node.runtime.podman.sessions.temporary import run_temporary_container
from swarmlet.node.runtime.podman.state_cache import ContainerObservation
from swarmlet.node.runtime.podman.volumes import DirectorySetup


class PodmanSessions:
    """Handler for exec, attach, debug and copy sessions with Podman containers."""

    def __init__(
        self,
        runtime: Runtime,
        image_source: ImageProvider,
        engine: PodmanEngine,
        observer: ContainerObserver,
        execs: ExecRunner,
        directories: DirectorySetup,
        folder: Path,
    ) -> None:
        self._runtime = runtime
        self._image_source = image_source
        self._engine = engine
        self._observer = observer
        self._directories = directories
        self.cleaner = SessionCleaner(engine, execs, folder)
        self._interactive_sessions = InteractiveSessions(engine, self.cleaner)
        self._thread = ThreadPoolExecutor(1, "port-forward")
        """A dedicated thread, because it enters containers' network namespaces."""

    async def serve(self, container: ContainerId, request: AuthorizedSessionRequest, channel: Channel) -> int:
        """Run a session and return its exit code. Raises `SessionFailed`, `ContainerRuntimeError`, `TimeoutError`."""
        # A download also works for a container that has exited. Every other session needs a running container.
        if request.download:
            await download_from_container(self._engine, container, request.download, channel)
            return 0
        if request.debug:
            await self._ensure_image(request.debug.template)

        observation = self._observer.state_cache.last_observation(container)
        if observation is None or not observation.running:
            raise SessionFailed(f"task {request.task} is not running: see 'swarmlet diagnose {request.task}'")

        if request.execute:
            return await self._interactive_sessions.execute(container, request.execute, channel)
        if request.attach:
            async with aclosing(self._runtime.events()) as events:
                return await self._interactive_sessions.attach(container, request.attach, channel, events)
        if request.debug:
            return await self._interactive_sessions.debug(container, request.debug, channel)
        assert request.upload, "the only other kind, port forwarding, is not served by this method"
        await upload_to_container(self._engine, container, request.upload, channel)
        return 0

    async def execute(self, container: ContainerId, request: ExecRequest, channel: Channel) -> int:
        """Run a command in any running container, and return its exit code."""
        return await self._interactive_sessions.execute(container, request, channel)

    @asynccontextmanager
    async def run_temporary(self, spec: ContainerSpec) -> AsyncIterator[ContainerId]:
        """Run a temporary container, which belongs to no task, for the duration of a block."""
        await self._ensure_image(spec.template)
        async with run_temporary_container(self._engine, self.cleaner, self._directories, spec) as container:
            yield container

    async def describe_image(self, template: TaskTemplate) -> ImageDescription:
        """Return the description of a template's image, pulling that if necessary."""
        await self._ensure_image(template)
        return await self._runtime.describe_image(template.image)

    async def chown_to_user(self, directory: Path, template: TaskTemplate) -> None:
        """Give a directory to the user of a template's containers, pulling its image if necessary."""
        await self._ensure_image(template)
        await self._runtime.chown_to_user(str(directory), template)

    async def _ensure_image(self, template: TaskTemplate) -> None:
        async with asyncio.timeout(DEBUG_PULL_TIMEOUT_S):
            if template.signed_by:
                await self._runtime.ensure_signed_image(self._image_source, template.image, template.signed_by)
            else:
                await self._runtime.ensure_image(self._image_source, template.image)

    async def open_socket_in_container(self, container: ContainerId, family: socket.AddressFamily) -> socket.socket:
        """Create a TCP socket in a container's network namespace. Needs root; raises `OSError`."""
        if (observation := self._observer.state_cache.last_observation(container)) is None:
            raise FileNotFoundError
        return await asyncio.get_running_loop().run_in_executor(
            self._thread, _create_socket_in_container, observation, family
        )

    async def close(self) -> None:
        """Release the worker thread and finish pending cleanups."""
        self._thread.shutdown(wait=False, cancel_futures=True)
        await self.cleaner.close()


def _create_socket_in_container(observation: ContainerObservation, family: socket.AddressFamily) -> socket.socket:
    with container_network_namespace(observation):
        return socket.socket(family)
