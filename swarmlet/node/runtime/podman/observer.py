"""Inspect containers when they may have changed and broadcast the resulting events. The I/O shell around `Ledger`.

An inspection is triggered by one of our own calls, a process exit (seen through a pidfd within a millisecond), an
engine event, or a listing that disagrees with the last observation. Inspections of one container never overlap, so an
older response cannot overwrite a newer one.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping

import structlog
from msgspec.structs import replace

from swarmlet._util.task_scope import TaskScope
from swarmlet.node.runtime.fanout import EventFanout
from swarmlet.node.runtime.interface import (
    CLUSTER_LABEL,
    RESYNC,
    ContainerEvent,
    ContainerId,
    ContainerRuntimeError,
    ContainerState,
    EventKind,
    NoSuchContainer,
)
from swarmlet.node.runtime.lease_files import boot_clock_s
from swarmlet.node.runtime.podman.answers import Event, Inspection, read
from swarmlet.node.runtime.podman.endings import Endings
from swarmlet.node.runtime.podman.engine import Engine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.ledger import Ledger, Observation, observation_of
from swarmlet.node.runtime.podman.pods import POD_CLUSTER_LABEL
from swarmlet.node.runtime.podman.streams import lines
from swarmlet.node.runtime.processes import ExitWatch, is_process_of

LOG = structlog.get_logger()

RECONNECT_FIRST_S = 0.1
RECONNECT_MAX_S = 5.0
SETTLE_FIRST_S = 0.005
SETTLE_MAX_S = 0.25
SETTLE_WITHIN_S = 30.0
"""How long the engine may take to notice a process exit."""

PROCESS_ENDED = "no such process"
ABANDONED = "ended with its monitor (conmon), which alone would have seen how"

_HINTS = ("start", "died", "remove")


class Observer:
    """Watcher that keeps container state current and emits start and exit events."""

    def __init__(
        self,
        engine: Engine,
        endings: Endings,
        is_ours: Callable[[Mapping[str, str]], bool],
        cluster: str,
        began: Callable[[Observation], None],
    ) -> None:
        """`began` is called for each new run, including one that was already running when first seen."""
        self.ledger = Ledger()
        self.fanout = EventFanout(connected=False)
        self._engine = engine
        self._endings = endings
        self._is_ours = is_ours
        self._cluster, self._began = cluster, began
        self._exits = ExitWatch(self._process_ended)
        self._locks: dict[ContainerId, asyncio.Lock] = {}
        self._ended: dict[ContainerId, asyncio.Event] = {}
        self._scope = TaskScope("podman observer")
        self._follower: asyncio.Task[None] | None = None

    async def refresh(self, container_id: ContainerId) -> Observation:
        """Inspect a container and broadcast any resulting events. Raises `NoSuchContainer`."""
        async with self._lock(container_id):
            return await self._refresh(container_id)

    def _lock(self, container_id: ContainerId) -> asyncio.Lock:
        return self._locks.setdefault(container_id, asyncio.Lock())

    async def _refresh(self, container_id: ContainerId) -> Observation:
        before = self.ledger.last(container_id)
        try:
            observation = await self._inspect(container_id, before)
        except NoSuchContainer:
            self._tell(self.ledger.gone(container_id))
            self._forget(container_id)
            raise
        observation = await self._endings.explained(observation, before)
        events = self.ledger.observe(observation)
        if observation.running:
            if before is None or not before.running or before.started_at != observation.started_at:
                self._began(observation)
                await self._endings.began(observation)
            is_new = self._exits.add(container_id, observation.pid)
            if is_new and not await asyncio.to_thread(is_process_of, container_id, observation.pid):
                self._exits.drop(container_id)
        self._tell(events)
        return observation

    async def _inspect(self, container_id: ContainerId, before: Observation | None) -> Observation:
        inspected = await self._inspected(container_id)
        booted_at = time.time() - boot_clock_s()
        observation = observation_of(inspected, before, booted_at)
        if observation.running and await asyncio.to_thread(self._is_abandoned, inspected):
            # Inspect again: both processes may have just exited normally.
            observation = observation_of(await self._inspected(container_id), before, booted_at)
            if observation.running:
                return replace(observation, state=ContainerState.EXITED, exit_reason=ABANDONED, abandoned=True)
        return observation

    async def _inspected(self, container_id: ContainerId) -> Inspection:
        """Inspect with one retry: the engine reads /proc and fails if the process exits at that moment."""
        try:
            return await self._engine.inspect_container(container_id)
        except EngineRefused as refused:
            if PROCESS_ENDED not in str(refused):
                raise
            await asyncio.sleep(SETTLE_MAX_S)
            return await self._engine.inspect_container(container_id)

    def _is_abandoned(self, inspected: Inspection) -> bool:
        """Return whether both the process and its conmon are gone, so the engine will never see the exit."""
        run, container_id = inspected.state, ContainerId(inspected.id)
        if run.pid <= 0 or is_process_of(container_id, run.pid):
            return False
        if run.conmon_pid <= 0 or is_process_of(container_id, run.conmon_pid, named_in="cmdline"):
            return False
        return self._engine.counts_processes_as_we_do()

    async def wait_ended(self, container_id: ContainerId, within_s: float) -> bool:
        """Wait for a container to exit, and return whether it did within `within_s`."""
        ended = self._ended.setdefault(container_id, asyncio.Event())
        ends_at = asyncio.get_running_loop().time() + within_s
        while (last := self.ledger.last(container_id)) is not None and last.running:
            left_s = ends_at - asyncio.get_running_loop().time()
            if left_s <= 0:
                return False
            ended.clear()
            try:
                await asyncio.wait_for(ended.wait(), min(left_s, SETTLE_MAX_S))
            except TimeoutError:
                with contextlib.suppress(NoSuchContainer):
                    await self.refresh(container_id)
        return True

    def follow(self) -> None:
        """Start following the engine's event stream, unless already started."""
        if self._follower is None:
            self._follower = self._scope.spawn(self._follow())

    async def close(self) -> None:
        """Stop watching and end all event subscriptions."""
        self._exits.close()
        await self._scope.close()
        self.fanout.close()

    def _tell(self, events: list[ContainerEvent]) -> None:
        for event in events:
            if event.kind is EventKind.EXITED and event.container_id in self._ended:
                self._ended[event.container_id].set()
            self.fanout.tell(event)

    def _forget(self, container_id: ContainerId) -> None:
        self._exits.drop(container_id)
        self._endings.forget(container_id)
        self._ended.pop(container_id, None)
        self._locks.pop(container_id, None)

    def _process_ended(self, name: str) -> None:
        self._endings.process_ended(ContainerId(name))
        self._scope.spawn(self._settle(ContainerId(name)))

    async def _settle(self, container_id: ContainerId) -> None:
        """Poll a container whose process has exited until the engine reports the exit too."""
        ended = self.ledger.last(container_id)
        delay_s = SETTLE_FIRST_S
        with contextlib.suppress(ContainerRuntimeError, TimeoutError):
            async with asyncio.timeout(SETTLE_WITHIN_S):
                while ended is not None:
                    observation = await self.refresh(container_id)
                    if not observation.running or observation.started_at != ended.started_at:
                        return
                    self._exits.drop(container_id)
                    await asyncio.sleep(delay_s)
                    delay_s = min(delay_s * 2, SETTLE_MAX_S)

    async def _follow(self) -> None:
        delay_s = RECONNECT_FIRST_S
        labels = [f"{label}={self._cluster}" for label in (CLUSTER_LABEL, POD_CLUSTER_LABEL)]
        while True:
            try:
                async with self._engine.streams.container_events(labels) as reader:
                    self.fanout.connected()
                    delay_s = RECONNECT_FIRST_S
                    async for line in lines(reader):
                        self._hinted(read(Event, line))
                LOG.warning("podman.events_ended")
            except ContainerRuntimeError as error:
                LOG.warning("podman.events_lost", error=str(error), retry_s=delay_s)
            self.fanout.disconnected()
            await asyncio.sleep(delay_s)
            delay_s = min(delay_s * 2, RECONNECT_MAX_S)

    def _hinted(self, event: Event) -> None:
        if event.action == "died" and POD_CLUSTER_LABEL in event.attributes:
            self.fanout.tell(RESYNC)  # a pod's infra container died; a listing finds the affected members
        if event.action not in _HINTS or not self._is_ours(event.attributes):
            return
        container_id, at = ContainerId(event.container), event.at_ns / 1e9
        if self.ledger.is_news(container_id, event.action, at):
            self._scope.spawn(self._follow_up(container_id, event.action, at))

    async def _follow_up(self, container_id: ContainerId, action: str, at: float) -> None:
        """Inspect a container, unless a concurrent inspection has already seen the event."""
        with contextlib.suppress(ContainerRuntimeError):
            async with self._lock(container_id):
                if self.ledger.is_news(container_id, action, at):
                    await self._refresh(container_id)
