"""Record everything that a stack's tasks on this node exchange with others, for as long as the leader asks for that.

Invariants:
- A report is complete from the beginning of its watch, or it names a gap. A watch lives only in memory, so an agent
  that has restarted has no report at all.
- A report covers every run that began during the watch, even if its task has been deleted since.
- A failure to record never keeps a task from starting.
"""

import asyncio
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from msgspec import Struct, field

from swarmlet.model.ids import ServiceId, StackName, TaskId, stack_of
from swarmlet.model.objects import Task
from swarmlet.model.spec import MountKind
from swarmlet.model.traffic import TrafficReport
from swarmlet.node.local_tasks import LocalTaskTable
from swarmlet.node.runtime.interface import ContainerId, ContainerRuntimeError, PeerLog, Runtime

RUNS_MAX = 200
"""Each recorded run holds a network namespace open."""
NOT_WATCHING = "its agent has restarted"


class _Watch(Struct):
    name: str
    gap: str = ""
    has_had_session: bool = False
    logs: list[tuple[ServiceId, PeerLog]] = field(default_factory=list)
    recorded_starts: set[TaskId] = field(default_factory=set)
    """The tasks whose latest start has got a log."""
    own_addresses: set[str] = field(default_factory=set)
    foreign_addresses: set[str] = field(default_factory=set)


class TrafficWatches:
    """The watches of this node, at most one for each stack."""

    def __init__(self, tasks: LocalTaskTable, runtime: Runtime) -> None:
        self._tasks = tasks
        self._runtime = runtime
        self._watches: dict[StackName, _Watch] = {}
        self._open_sessions = Counter[str]()
        self._lock = asyncio.Lock()
        """Orders the changes to the logs, because the members of a pod share one."""

    def list_names(self) -> dict[StackName, str]:
        """Return the name of each stack's watch."""
        return {stack: watch.name for stack, watch in self._watches.items()}

    async def begin(self, stack: StackName, name: str, services: Collection[ServiceId]) -> None:
        """Record a stack's future runs, and the present ones of some services. This replaces its earlier watch."""
        await self.end(stack)
        watch = self._watches[stack] = _Watch(name, has_had_session=self._open_sessions[stack] > 0)
        if not self._tasks.is_listed:
            watch.gap = NOT_WATCHING
        for status in self._tasks.statuses.values():
            self._note_address(status.service, status.address)

        for runner in list(self._tasks.runners.values()):
            state = runner.task_state
            if state.task is not None and state.task.service in services and state.is_active:
                if state.container is None:
                    watch.gap = _describe_unrecorded_run(state.task.service)
                else:
                    await self._record(watch, state.task, state.container)

    async def end(self, stack: StackName) -> None:
        """Stop recording a stack."""
        async with self._lock:
            watch = self._watches.pop(stack, None)
            for _service, log in watch.logs if watch else ():
                await log.close(ends_record=True)

    async def report(self, stack: StackName, name: str) -> TrafficReport:
        """Return what the watch with a name has recorded so far."""
        async with self._lock:
            watch = self._watches.get(stack)
            if watch is None or watch.name != name:
                return TrafficReport(gap=NOT_WATCHING)
            peers = dict[ServiceId, list[str]]()
            for service, log in watch.logs:
                try:
                    peers[service] = sorted({*peers.get(service, ()), *await log.read()})
                except ContainerRuntimeError as error:
                    return TrafficReport(gap=f"the record of {service} cannot be read: {error}")
        own_addresses = sorted(watch.own_addresses - watch.foreign_addresses)
        return TrafficReport(watch.gap, watch.has_had_session, peers, own_addresses)

    @contextmanager
    def starting(self, task: Task) -> Iterator[None]:
        """Mark the start of a container. One that ends without `before_program` leaves a gap."""
        watch = self._watches.get(stack_of(task.service))
        if watch is not None:
            watch.recorded_starts.discard(task.id)
        try:
            yield
        finally:
            if watch is not None and task.id not in watch.recorded_starts:
                watch.gap = watch.gap or _describe_unrecorded_run(task.service)

    async def before_program(self, task: Task, container: ContainerId, address: str) -> None:
        """Begin to record a container that has its network, and whose program has not run yet."""
        self._note_address(task.service, address)
        watch = self._watches.get(stack_of(task.service))
        if watch is not None:
            await self._record(watch, task, container)

    @contextmanager
    def session(self, stack: str) -> Iterator[None]:
        """Mark the time in which a user has a session with a task of a stack."""
        if watch := self._watches.get(StackName(stack)):
            watch.has_had_session = True
        self._open_sessions[stack] += 1
        try:
            yield
        finally:
            # Subtracting a Counter also removes the stack's key when its count reaches zero.
            self._open_sessions -= Counter([stack])

    def _note_address(self, service: ServiceId, address: str) -> None:
        for stack, watch in self._watches.items() if address else ():
            addresses = watch.own_addresses if stack_of(service) == stack else watch.foreign_addresses
            addresses.add(address)

    async def _record(self, watch: _Watch, task: Task, container: ContainerId) -> None:
        """Give a container's present run a log, or else give the watch a gap."""
        if path := await asyncio.to_thread(_find_host_channel, task):
            watch.gap = watch.gap or f"{task.service} can reach the host through {path}"
        async with self._lock:
            if len(watch.logs) >= RUNS_MAX:
                watch.gap = watch.gap or "its tasks have been started too often"
            if watch.gap or self._watches.get(stack_of(task.service)) is not watch:
                return
            try:
                log = await self._runtime.open_peer_log(container)
                if any(log.namespace == other.namespace for _service, other in watch.logs):
                    await log.close(ends_record=False)  # the log of its pod covers it
                else:
                    watch.logs.append((task.service, log))
                    await log.begin()
            except ContainerRuntimeError as error:
                watch.gap = f"{_describe_unrecorded_run(task.service)}: {error}"
            else:
                watch.recorded_starts.add(task.id)


def _describe_unrecorded_run(service: ServiceId) -> str:
    return f"the traffic of {service} was not recorded"


def _find_host_channel(task: Task) -> str:
    """Return a mounted host path that is no plain file, and so may be or hold a socket or a pipe. Blocks."""
    for mount in task.template.mounts:
        # Lenient check: a path that cannot be examined counts as a channel.
        if mount.kind is MountKind.BIND and not Path(mount.source).is_file():
            return mount.source
    return ""
