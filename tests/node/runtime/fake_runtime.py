"""An in-memory runtime for unit tests that follows the runtime contract and is controlled by the test.

- It is deterministic: it uses only the injected clock, no randomness and no background tasks. Ids are `fake-1`,
  `fake-2` and so on.
- Every call is recorded in `calls`, even if it fails: `("start", container id)`.
- Failures are injected by task id, since a test knows its tasks before it knows container ids.
"""

import asyncio
import itertools
from collections.abc import AsyncGenerator, Callable, Collection
from dataclasses import dataclass, field

from msgspec.structs import replace

from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.observed import Endpoint
from swarmlet.model.service.container import PullPolicy
from swarmlet.model.spec import HealthCheck, TaskTemplate
from swarmlet.node.runtime.image_source import ImageProvider
from swarmlet.node.runtime.interface import (
    RESYNC,
    Container,
    ContainerEvent,
    ContainerFailed,
    ContainerId,
    ContainerSpec,
    ContainerState,
    ContainerUsage,
    EngineDamaged,
    EventKind,
    ExecResult,
    ExecTimedOut,
    ImageCache,
    ImageCleanup,
    ImageDescription,
    ImageNotInRegistry,
    ImageUnavailable,
    LogLine,
    NoSuchContainer,
    OnAddress,
    Pause,
    PeerLog,
    RunDiagnostics,
    RuntimeUnavailable,
    Stream,
    TrafficUnknown,
    identity_labels,
    target_ports,
)

FETCHED = "sha256:fetched"
KILLED = 137
TERMINATED = 143
EVENTS_WAITING_MAX = 10_000
"""Limit per event reader. Reaching it means that a test has abandoned its reader."""


@dataclass(slots=True)
class FakeContainer:
    spec: ContainerSpec
    labels: dict[str, str]
    seen: Container
    lines: list[LogLine] = field(default_factory=list)


ExecHandler = Callable[[TaskId, tuple[str, ...]], ExecResult]


def _succeed(_task: TaskId, _argv: tuple[str, ...]) -> ExecResult:
    return ExecResult(0, "")


class FakeRuntime:
    """A fake runtime configured through attributes. `exit` and `log` simulate container activity."""

    name = "fake"

    def __init__(
        self,
        cluster: str = "test",
        node_id: NodeId = NodeId("node-1"),  # noqa: B008  (a NewType: nothing is called)
        clock: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self.cluster = cluster
        self.node_id = node_id
        self.clock = clock
        self.calls: list[tuple[str, str]] = []
        self.containers: dict[ContainerId, FakeContainer] = {}
        self.pods: dict[str, int] = {}
        """Pods that have containers, each with the number used in its address."""
        self.images: set[str] = set()
        """Local images. Others are pulled immediately, subject to `missing_images` and `hold_pull`."""

        self.missing_images: dict[str, str] = {}
        """The engine's error message for each image that cannot be pulled."""
        self.unknown_images: set[str] = set()
        """Images that do not exist in their registry."""
        self.image_volumes: dict[str, tuple[str, ...]] = {}
        self.image_checks: dict[str, HealthCheck] = {}
        self.create_failures: dict[TaskId, str] = {}
        self.start_failures: dict[TaskId, str] = {}
        self.start_address = ""
        """If not empty, every start announces this address before the container runs."""
        self.ignores_sigterm: set[TaskId] = set()
        """Tasks that only SIGKILL stops: `stop` waits for `end_grace` or `exit` before killing them."""
        self.endpoints: dict[TaskId, tuple[Endpoint, ...]] = {}
        """Overrides for the default 10.88.0.N endpoints."""
        self.exec_handler: ExecHandler = _succeed
        """May raise `TimeoutError`."""
        self.foreign_ports: set[int] = set()
        """Host ports on which another program listens."""
        self.fence_moves = 0
        self.network_cut = False
        """Whether the firewall rules for container traffic have been removed."""
        self.used: dict[TaskId, ContainerUsage] = {}
        """Resource usage of running containers. The default is zero."""
        self.damage = ""
        """If not empty, every start removes its container and raises `EngineDamaged` with this message."""
        self.unavailable = ""
        """If not empty, every call raises `RuntimeUnavailable` with this message."""

        self._numbers = itertools.count(1)
        self._pod_numbers = itertools.count(1)
        self._held_pulls: dict[str, asyncio.Event] = {}
        self._graces: dict[ContainerId, asyncio.Event] = {}
        self._readers: set[asyncio.Queue[ContainerEvent | None]] = set()
        self._waiters: list[asyncio.Future[None]] = []
        self._closed = False

    # test controls

    def hold_pull(self, image: str) -> None:
        """Make `ensure_image` for this image block until `release_pull`."""
        self._held_pulls[image] = asyncio.Event()

    def release_pull(self, image: str) -> None:
        self._held_pulls.pop(image).set()

    def exit(self, task: TaskId, exit_code: int | None) -> None:
        """Make the task's running container exit. None means that the exit code is unknown."""
        container_id = self.running(task)
        if container_id is None:
            raise AssertionError(f"task {task} has no running container")
        self._end(container_id, exit_code)

    def end_grace(self, task: TaskId) -> None:
        """End the grace period of a container that ignores SIGTERM."""
        for container_id, grace in self._graces.items():
            if self.containers[container_id].spec.task == task:
                grace.set()

    def log(self, task: TaskId, text: str, stream: Stream = "stdout") -> None:
        for container in self.containers.values():
            if container.spec.task == task:
                container.lines.append(LogLine(self.clock(), stream, text))
        self._wake()

    def resync(self) -> None:
        """Simulate an engine reconnect, which tells event readers to list containers again."""
        self._emit(RESYNC)

    def running(self, task: TaskId) -> ContainerId | None:
        for container_id, container in self.containers.items():
            if container.spec.task == task and container.seen.state is ContainerState.RUNNING:
                return container_id
        return None

    async def until(self, condition: Callable[[], bool], timeout_s: float = 30.0) -> None:
        """Wait until a condition on this runtime holds; raises `TimeoutError` when it does not in time."""
        async with asyncio.timeout(timeout_s):
            await self._wait_for(condition)

    # runtime interface

    async def open_peer_log(self, container_id: ContainerId) -> PeerLog:
        raise TrafficUnknown("it shares the host's network")

    async def ping(self) -> None:
        """Check availability. Pings are too frequent to record in `calls`."""
        if self.unavailable:
            raise RuntimeUnavailable(self.name, self.unavailable)

    async def ensure_image(self, source: ImageProvider, image: str, policy: PullPolicy = PullPolicy.MISSING) -> str:
        self._called("ensure_image", image)
        if image in self.images and policy is not PullPolicy.ALWAYS:
            return ""
        if policy is PullPolicy.NEVER:
            raise ImageUnavailable(image, "it is not here, and its pull policy is never")
        if held := self._held_pulls.get(image):
            await held.wait()
        if image in self.unknown_images:
            raise ImageNotInRegistry(image, "manifest unknown")
        if image in self.missing_images:
            raise ImageUnavailable(image, self.missing_images[image])
        self.images.add(image)
        return FETCHED

    async def check_engine(self, image: str) -> None:
        self._called("check_engine", image)
        if self.damage:
            raise EngineDamaged(self.damage)

    async def maintain_storage(self) -> tuple[str, ...]:
        return ()

    async def remove_unused_images(self, needed: Callable[[], Collection[str]], cleanup: ImageCleanup) -> int:
        return 0

    async def describe_image(self, image: str) -> ImageDescription:
        self._called("describe_image", image)
        return ImageDescription(self.image_checks.get(image), self.image_volumes.get(image, ()))

    async def chown_to_user(self, directory: str, template: TaskTemplate) -> None:
        self._called("chown_to_user", directory)

    async def remove_disposable_volumes(self, keep: Collection[str]) -> None:
        self._called("remove_disposable_volumes", ",".join(sorted(keep)))

    async def create(self, spec: ContainerSpec) -> ContainerId:
        self._called("create", spec.task)
        if spec.task in self.create_failures:
            raise ContainerFailed(self.create_failures[spec.task])
        if any(other.spec.name == spec.name for other in self.containers.values()):
            raise ContainerFailed(f"the container name {spec.name} is already in use")
        container_id = ContainerId(f"fake-{next(self._numbers)}")
        if spec.pod:
            self.pods.setdefault(spec.pod, next(self._pod_numbers))
        seen = Container(
            id=container_id,
            task=spec.task,
            state=ContainerState.CREATED,
            exit_code=None,
            started_at=None,
            endpoints=(),
            image=spec.template.image,
            devices=spec.devices,
            image_check=spec.image_check,
        )
        self.containers[container_id] = FakeContainer(spec, identity_labels(self.cluster, self.node_id, spec), seen)
        self._wake()
        return container_id

    async def start(
        self, container_id: ContainerId, staged_targets: Collection[str] = (), on_address: OnAddress = None
    ) -> None:
        container = self._find("start", container_id)
        if container.seen.state is ContainerState.RUNNING:
            return
        task = container.spec.task
        if self.damage:
            await self.remove(container_id)
            raise EngineDamaged(self.damage)
        if task in self.start_failures:
            raise ContainerFailed(self.start_failures[task])
        if on_address is not None and self.start_address:
            await on_address(self.start_address)
        container.seen = replace(
            container.seen,
            state=ContainerState.RUNNING,
            exit_code=None,
            started_at=self.clock(),
            endpoints=self._endpoints_of(container),
        )
        self._emit(ContainerEvent(container_id, task, EventKind.STARTED))

    async def stop(self, container_id: ContainerId, grace_s: float) -> None:
        container = self._find("stop", container_id)
        if grace_s > 0 and container.spec.task not in self.ignores_sigterm:
            self._end(container_id, TERMINATED)
        elif grace_s > 0 and container.seen.state is ContainerState.RUNNING:
            await self._graces.setdefault(container_id, asyncio.Event()).wait()
            self._graces.pop(container_id, None)
        self._end(container_id, KILLED)

    async def remove(self, container_id: ContainerId) -> None:
        self._called("remove", container_id)
        self._end(container_id, KILLED)
        self.containers.pop(container_id, None)
        kept = {container.spec.pod for container in self.containers.values()}
        self.pods = {pod: number for pod, number in self.pods.items() if pod in kept}
        self._wake()

    async def list(self) -> list[Container]:
        self._called("list", "")
        return [container.seen for container in self.containers.values()]

    async def events(self) -> AsyncGenerator[ContainerEvent, None]:
        queue: asyncio.Queue[ContainerEvent | None] = asyncio.Queue(EVENTS_WAITING_MAX)
        self._readers.add(queue)
        try:
            yield RESYNC
            while not self._closed and (event := await queue.get()) is not None:
                yield event
        finally:
            self._readers.discard(queue)

    async def logs(
        self, container_id: ContainerId, tail: int | None, follow: bool, pause: Pause = None
    ) -> AsyncGenerator[LogLine, None]:
        container = self._find("logs", container_id)
        message = 0 if tail is None else max(0, len(container.lines) - tail)

        def ended() -> bool:
            return container.seen.state is not ContainerState.RUNNING or self._closed

        def more() -> bool:
            return len(container.lines) > message or ended()

        while True:
            while message < len(container.lines):
                message += 1
                yield container.lines[message - 1]
            if not follow or ended():
                return
            await self._wait_for(more)

    async def execute(self, container_id: ContainerId, argv: tuple[str, ...], timeout_s: float) -> ExecResult:
        container = self._find("execute", container_id)
        if container.seen.state is not ContainerState.RUNNING:
            raise ContainerFailed(f"container {container_id} is not running")
        try:
            return self.exec_handler(container.spec.task, argv)
        except TimeoutError:
            raise ExecTimedOut(argv, timeout_s) from None

    async def is_listening_on_port(self, container_id: ContainerId, port: int) -> bool:
        return port not in self.foreign_ports

    async def read_diagnostics(self, container_id: ContainerId) -> RunDiagnostics:
        found = self.containers.get(container_id)
        if found is None:
            return RunDiagnostics()
        return RunDiagnostics(
            found.seen.started_at, environment=tuple(map("=".join, found.spec.template.environment.items()))
        )

    async def usage(self, *, with_io: bool = False) -> dict[TaskId, ContainerUsage]:
        self._called("usage", "")
        running = [c.spec.task for c in self.containers.values() if c.seen.state is ContainerState.RUNNING]
        return {task: self.used.get(task, ContainerUsage(0.0, 0)) for task in running}

    async def count_active_threads(self, tasks: Collection[TaskId]) -> int:
        """Count one thread for each running task that has used the CPU."""
        return sum(usage.cpu_s > 0 for task, usage in (await self.usage()).items() if task in tasks)

    async def image_cache(self) -> ImageCache:
        self._called("image_cache", "")
        return ImageCache(tuple(sorted(self.images)))

    async def find_writable_layer(self, container_id: ContainerId) -> None:
        """Return None, since nothing runs that could write files."""

    async def send_signal(self, container_id: ContainerId, number: int) -> None:
        """Ignore the signal."""

    async def repair_firewall_rules(self) -> bool:
        was_cut, self.network_cut = self.network_cut, False
        return was_cut

    def move_fences(self) -> None:
        self.fence_moves += 1

    async def close(self) -> None:
        self._closed = True
        for reader in self._readers:
            reader.put_nowait(None)
        self._wake()

    # internals

    def _called(self, call: str, about: str) -> None:
        self.calls.append((call, about))
        self._wake()
        if self.unavailable:
            raise RuntimeUnavailable(self.name, self.unavailable)

    def _find(self, call: str, container_id: ContainerId) -> FakeContainer:
        self._called(call, container_id)
        if container_id not in self.containers:
            raise NoSuchContainer(container_id)
        return self.containers[container_id]

    def _endpoints_of(self, container: FakeContainer) -> tuple[Endpoint, ...]:
        task = container.spec.task
        if task in self.endpoints:
            return self.endpoints[task]
        pod = container.spec.pod
        number = self.pods[pod] if pod else container.seen.id.removeprefix("fake-")
        host = f"10.89.0.{number}" if pod else f"10.88.0.{number}"
        return tuple(Endpoint(target_port=port, host=host, port=port) for port in target_ports(container.spec.template))

    def _end(self, container_id: ContainerId, exit_code: int | None) -> None:
        container = self.containers.get(container_id)
        if container is None or container.seen.state is not ContainerState.RUNNING:
            return
        container.seen = replace(container.seen, state=ContainerState.EXITED, exit_code=exit_code, endpoints=())
        if grace := self._graces.get(container_id):
            grace.set()
        self._emit(ContainerEvent(container_id, container.spec.task, EventKind.EXITED, exit_code))

    def _emit(self, event: ContainerEvent) -> None:
        for reader in self._readers:
            reader.put_nowait(event)
        self._wake()

    async def _wait_for(self, condition: Callable[[], bool]) -> None:
        while not condition():
            waiter = asyncio.get_running_loop().create_future()
            self._waiters.append(waiter)
            await waiter

    def _wake(self) -> None:
        """Wake all waiters so that they recheck their conditions."""
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)
