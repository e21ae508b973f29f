"""Inspect containers when they may have changed and broadcast the resulting events.

The I/O shell around `ContainerStateCache`.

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
from swarmlet.node.runtime.podman.engine import PodmanEngine
from swarmlet.node.runtime.podman.errors import EngineRefused
from swarmlet.node.runtime.podman.exit_reasons import ExitReasonTracker
from swarmlet.node.runtime.podman.pods import POD_CLUSTER_LABEL
from swarmlet.node.runtime.podman.responses import ContainerInspection, PodmanEvent, parse_response
from swarmlet.node.runtime.podman.state_cache import (
    ContainerObservation,
    ContainerStateCache,
    observation_from_inspection,
)
from swarmlet.node.runtime.podman.streams import read_json_lines
from swarmlet.node.runtime.podman.witnessed_exits import WitnessedExits
from swarmlet.node.runtime.processes import ProcessExitWatcher, is_container_process

LOG = structlog.get_logger()

RECONNECT_FIRST_S = 0.1
RECONNECT_MAX_S = 5.0
EXIT_POLL_FIRST_S = 0.005
EXIT_POLL_MAX_S = 0.25
EXIT_POLL_TIMEOUT_S = 30.0
"""How long the engine may take to notice a process exit."""

PROCESS_ENDED = "no such process"
ABANDONED = "exited together with its monitor (conmon), so the exit status is unknown"
STOPPED_BY_EARLIER_AGENT = "stopped by this node's agent before it restarted"

_RELEVANT_ACTIONS = ("start", "died", "remove")


class ContainerObserver:
    """Watcher that keeps container state current and emits start and exit events."""

    def __init__(
        self,
        engine: PodmanEngine,
        exit_reasons: ExitReasonTracker,
        is_ours: Callable[[Mapping[str, str]], bool],
        cluster: str,
        on_started: Callable[[ContainerObservation], None],
        witnessed_exits: WitnessedExits,
    ) -> None:
        """`on_started` is called for each new run, including one that was already running when first seen."""
        self.state_cache = ContainerStateCache()
        self.fanout = EventFanout(connected=False)
        self._engine = engine
        self._exit_reasons = exit_reasons
        self._witnessed_exits = witnessed_exits
        self._is_ours = is_ours
        self._cluster = cluster
        self._on_started = on_started
        self._exit_watcher = ProcessExitWatcher(self._on_process_exited)
        self._locks: dict[ContainerId, asyncio.Lock] = {}
        self._exit_events: dict[ContainerId, asyncio.Event] = {}
        self._scope = TaskScope("podman observer")
        self._event_follower: asyncio.Task[None] | None = None

    async def refresh(self, container_id: ContainerId) -> ContainerObservation:
        """Inspect a container and broadcast any resulting events. Raises `NoSuchContainer`."""
        async with self._lock(container_id):
            return await self._refresh(container_id)

    async def refresh_all(self, timeout_s: float) -> None:
        """Inspect all known containers.

        Wait at most `timeout_s`, and not at all for containers that Podman hangs on.
        """

        async def refresh(container_id: ContainerId) -> None:
            with contextlib.suppress(ContainerRuntimeError):
                await self.refresh(container_id)

        refreshes = []
        for container_id in self.state_cache.container_ids():
            if not self._engine.unresponsive_s(container_id):
                refreshes.append(self._scope.spawn(refresh(container_id)))
            elif not self._lock(container_id).locked():
                # Podman hangs on this container. Keep one inspection in flight, but do not wait for it.
                self._scope.spawn(refresh(container_id))
        if refreshes:
            await asyncio.wait(refreshes, timeout=timeout_s)

    def _lock(self, container_id: ContainerId) -> asyncio.Lock:
        return self._locks.setdefault(container_id, asyncio.Lock())

    async def _refresh(self, container_id: ContainerId) -> ContainerObservation:
        """Inspect a container, update the cache and broadcast events. The caller must hold the container's lock."""
        previous = self.state_cache.last_observation(container_id)
        try:
            observation = await self._inspect(container_id, previous)
        except NoSuchContainer:
            self._broadcast(self.state_cache.record_removal(container_id))
            self._forget(container_id)
            await asyncio.to_thread(self._witnessed_exits.remove, container_id)
            raise

        observation = await self._exit_reasons.add_exit_reason(observation, previous)
        # The cache derives start and exit events by comparing this observation with the previous one.
        events = self.state_cache.observe(observation)
        if observation.running:
            is_new_run = previous is None or not previous.running or previous.started_at != observation.started_at
            if is_new_run:
                self._on_started(observation)
                await self._exit_reasons.on_container_started(observation)
            # Watch the main process for its exit. Its pid may have been reused, so verify it after opening the pidfd.
            is_newly_watched = self._exit_watcher.add(container_id, observation.pid)
            if is_newly_watched and not await asyncio.to_thread(is_container_process, container_id, observation.pid):
                self._exit_watcher.drop(container_id)

        self._broadcast(events)
        # Record on disk that the program exited by itself, so that its exit code is still trusted after a reboot.
        has_changed = previous is None or bool(events)
        is_new_exit = observation.exit_code is not None and has_changed
        if is_new_exit and not self._exit_reasons.was_stop_requested(container_id):
            run = observation.started_at, observation.finished_at
            await asyncio.to_thread(self._witnessed_exits.add, container_id, run)
        return observation

    async def _inspect(self, container_id: ContainerId, previous: ContainerObservation | None) -> ContainerObservation:
        """Inspect a container, and correct Podman's report where its exit code or state is misleading."""
        inspected = await self._inspect_with_retry(container_id)
        booted_at = time.time() - boot_clock_s()
        run = inspected.state.started_at, inspected.state.finished_at
        # For a container that this agent sees for the first time, check whether an earlier agent saw this exit.
        is_witnessed = previous is None and await asyncio.to_thread(self._witnessed_exits.has, container_id, run)
        observation = observation_from_inspection(inspected, previous, booted_at, is_witnessed)

        # A program that was told to stop may exit with 0 although its work is unfinished.
        if observation.exit_code == 0 and await self._was_stopped_by_earlier_agent(observation):
            return replace(observation, exit_code=None, exit_reason=STOPPED_BY_EARLIER_AGENT)
        if observation.running and await asyncio.to_thread(self._is_abandoned, inspected):
            # The process and its conmon (Podman's monitor) are gone. Inspect again, since they may just have exited
            # normally. If Podman still reports the container as running, it will never notice the exit.
            observation = observation_from_inspection(await self._inspect_with_retry(container_id), previous, booted_at)
            if observation.running:
                return replace(observation, state=ContainerState.EXITED, exit_reason=ABANDONED, abandoned=True)
        return observation

    async def record_stop(self, observation: ContainerObservation) -> None:
        """Record on disk that a run is about to get its stop signal."""
        await asyncio.to_thread(self._witnessed_exits.add_stop, observation.id, observation.started_at)

    async def _was_stopped_by_earlier_agent(self, observation: ContainerObservation) -> bool:
        """Return whether this run got its stop signal from the agent's previous process, rather than this one."""
        if self._exit_reasons.was_stop_requested(observation.id):
            return False
        return await asyncio.to_thread(self._witnessed_exits.has_stop, observation.id, observation.started_at)

    async def _inspect_with_retry(self, container_id: ContainerId) -> ContainerInspection:
        """Inspect with one retry: the engine reads /proc and fails if the process exits at that moment."""
        try:
            return await self._engine.inspect_container(container_id)
        except EngineRefused as refused:
            if PROCESS_ENDED not in str(refused):
                raise
            await asyncio.sleep(EXIT_POLL_MAX_S)
            return await self._engine.inspect_container(container_id)

    def _is_abandoned(self, inspected: ContainerInspection) -> bool:
        """Return whether both the process and its conmon are gone, so the engine will never see the exit."""
        run = inspected.state
        container_id = ContainerId(inspected.id)
        if run.pid <= 0 or is_container_process(container_id, run.pid):
            return False
        # The process is gone. Its conmon may still report the exit if it is alive, or if its pid is unknown (0).
        if run.conmon_pid <= 0 or is_container_process(container_id, run.conmon_pid, named_in="cmdline"):
            return False
        # If Podman runs in another PID namespace, its processes are merely invisible here.
        return self._engine.shares_pid_namespace()

    async def wait_for_exit(self, container_id: ContainerId, timeout_s: float) -> bool:
        """Wait for a container to exit, and return whether it did within `timeout_s`."""
        exit_event = self._exit_events.setdefault(container_id, asyncio.Event())
        ends_at = asyncio.get_running_loop().time() + timeout_s
        # Each inspection, here or in the background, updates the cache and sets `exit_event` if it finds the exit.
        while (last := self.state_cache.last_observation(container_id)) is not None and last.running:
            remaining_s = ends_at - asyncio.get_running_loop().time()
            if remaining_s <= 0:
                return False
            exit_event.clear()
            try:
                await asyncio.wait_for(exit_event.wait(), min(remaining_s, EXIT_POLL_MAX_S))
            except TimeoutError:
                # No exit event has arrived, so poll the engine.
                with contextlib.suppress(NoSuchContainer):
                    await self.refresh(container_id)
        return True

    def start_following_events(self) -> None:
        """Start following the engine's event stream, unless already started."""
        if self._event_follower is None:
            self._event_follower = self._scope.spawn(self._follow_engine_events())

    async def close(self) -> None:
        """Stop watching and end all event subscriptions."""
        self._exit_watcher.close()
        await self._scope.close()
        self.fanout.close()

    def _broadcast(self, events: list[ContainerEvent]) -> None:
        for event in events:
            if event.kind is EventKind.EXITED and event.container_id in self._exit_events:
                self._exit_events[event.container_id].set()
            self.fanout.broadcast(event)

    def _forget(self, container_id: ContainerId) -> None:
        self._exit_watcher.drop(container_id)
        self._exit_reasons.forget(container_id)
        self._exit_events.pop(container_id, None)
        self._locks.pop(container_id, None)

    def _on_process_exited(self, name: str) -> None:
        self._exit_reasons.on_process_exited(ContainerId(name))
        self._scope.spawn(self._poll_until_exit_reported(ContainerId(name)))

    async def _poll_until_exit_reported(self, container_id: ContainerId) -> None:
        """Poll a container whose process has exited until the engine reports the exit too."""
        ended_run = self.state_cache.last_observation(container_id)
        if ended_run is None:
            return
        delay_s = EXIT_POLL_FIRST_S
        with contextlib.suppress(ContainerRuntimeError, TimeoutError):
            async with asyncio.timeout(EXIT_POLL_TIMEOUT_S):
                while True:
                    observation = await self.refresh(container_id)
                    if not observation.running or observation.started_at != ended_run.started_at:
                        return
                    # `refresh` may have begun to watch the exited process again, which would start a second poll.
                    self._exit_watcher.drop(container_id)
                    await asyncio.sleep(delay_s)
                    delay_s = min(delay_s * 2, EXIT_POLL_MAX_S)

    async def _follow_engine_events(self) -> None:
        """Read Podman's event stream until cancelled, and reconnect with backoff whenever it ends."""
        delay_s = RECONNECT_FIRST_S
        labels = [f"{label}={self._cluster}" for label in (CLUSTER_LABEL, POD_CLUSTER_LABEL)]
        while True:
            try:
                async with self._engine.streams.container_events(labels) as reader:
                    self.fanout.mark_connected()
                    delay_s = RECONNECT_FIRST_S
                    async for line in read_json_lines(reader):
                        self._on_engine_event(parse_response(PodmanEvent, line))
                LOG.warning("podman.events_ended")
            except ContainerRuntimeError as error:
                LOG.warning("podman.events_lost", error=str(error), retry_s=delay_s)
            self.fanout.mark_disconnected()
            await asyncio.sleep(delay_s)
            delay_s = min(delay_s * 2, RECONNECT_MAX_S)

    def _on_engine_event(self, event: PodmanEvent) -> None:
        """Schedule an inspection if an engine event reports a change of one of this node's containers."""
        if event.action == "died" and POD_CLUSTER_LABEL in event.attributes:
            # A pod's infra container, which holds its network, has died. A listing finds the affected members.
            self.fanout.broadcast(RESYNC)
        if event.action not in _RELEVANT_ACTIONS or not self._is_ours(event.attributes):
            return
        container_id = ContainerId(event.container)
        at = event.at_ns / 1e9
        if self.state_cache.is_new_event(container_id, event.action, at):
            self._scope.spawn(self._refresh_if_new(container_id, event.action, at))

    async def _refresh_if_new(self, container_id: ContainerId, action: str, at: float) -> None:
        """Inspect a container, unless a concurrent inspection has already seen the event."""
        with contextlib.suppress(ContainerRuntimeError):
            async with self._lock(container_id):
                if self.state_cache.is_new_event(container_id, action, at):
                    await self._refresh(container_id)
