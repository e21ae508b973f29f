"""What was last seen of each container, and which events follow from seeing it anew. Pure.

A container seen for the first time after its end makes no event: whoever resyncs lists it.

The engine's event stream is only a hint to inspect: it is up to a quarter of a second late (its event file is
polled), and by then the container may run again. So events are made by comparing two observations of the container
itself. Each transition is told once, in order, and a late hint changes nothing.
"""

import signal

from msgspec import Struct

from swarmlet.model.ids import TaskId
from swarmlet.node.runtime.cgroups import OUT_OF_MEMORY
from swarmlet.node.runtime.interface import (
    LOOPBACK,
    NAME_SERVER_LABEL,
    TASK_LABEL,
    ContainerEvent,
    ContainerId,
    ContainerState,
    EventKind,
)
from swarmlet.node.runtime.podman.answers import ContainerRun, Inspection

EXIT_CODES = range(256)
"""The engine says -1 of an end that it did not see."""
OF_SHUTDOWN = (128 + signal.SIGTERM, 128 + signal.SIGKILL)
"""How containers end when their host is shut down in good order."""
FILE_TICK_S = 0.02
"""An end has the time of a file, which is up to a tick of the kernel behind the clock that starts are noted by."""


class Observation(Struct, frozen=True):
    id: ContainerId
    task: TaskId
    state: ContainerState
    exit_code: int | None = None
    started_at: float | None = None
    pid: int = 0
    address: str = ""
    stop_signal: int = signal.SIGTERM
    finished_at: float | None = None
    """Of its last end that the engine noted, which may be one of an earlier run."""
    pod: str = ""
    """The engine's id of its pod."""
    exit_reason: str = ""
    """See `Container`."""
    name_server: str = ""
    """Its node's, where it asks that for names."""
    abandoned: bool = False
    """The engine takes it for running, and will for ever: what would tell it of the end is gone, too."""
    command: tuple[str, ...] = ()
    environment: tuple[str, ...] = ()
    log_path: str = ""
    paths: tuple[tuple[str, str], ...] = ()
    """As in `RunVitals`."""

    @property
    def running(self) -> bool:
        return self.state is ContainerState.RUNNING


def state_of(word: str, is_there: bool = False) -> ContainerState:
    """The engine knows more states; what is between two of ours counts as the one it comes from.

    Of a word that is new, whether its process is there decides.
    """
    if word in ("created", "configured", "initialized"):
        return ContainerState.CREATED
    if word in ("running", "paused", "stopping"):
        return ContainerState.RUNNING
    known = word in ("stopped", "exited", "removing", "dead", "unknown")
    return ContainerState.EXITED if known or not is_there else ContainerState.RUNNING


def observation_of(inspected: Inspection, before: Observation | None = None, booted_at: float = 0.0) -> Observation:
    """From the engine's answer; `before`: the last one of the same container. `booted_at`: when its host was."""
    run = inspected.state
    state = state_of(run.status, is_there=run.pid > 0)
    if state is ContainerState.CREATED and run.started_at is not None:
        state = ContainerState.EXITED  # Podman 4 makes it anew when its host was, whatever it had done
    addresses = [network.address for network in inspected.networks.values() if network.address]
    if not addresses and inspected.network_mode == "host":
        addresses = [LOOPBACK]  # it answers where its host does
    return Observation(
        id=ContainerId(inspected.id),
        task=TaskId(inspected.labels.get(TASK_LABEL, "")),
        state=state,
        exit_code=run.exit_code if state is ContainerState.EXITED and _tells(run, before, booted_at) else None,
        started_at=run.started_at,
        finished_at=run.finished_at,
        pid=run.pid,
        address=addresses[0] if addresses else "",
        stop_signal=inspected.stop_signal,
        pod=inspected.pod,
        command=inspected.command,
        environment=tuple(inspected.environment),
        log_path=inspected.log_path,
        paths=(("/", inspected.static_dir), *((each.destination, each.source) for each in inspected.mounts)),
        name_server=inspected.labels.get(NAME_SERVER_LABEL, ""),
        exit_reason=OUT_OF_MEMORY if run.oom_killed else "",
    )


def _tells(run: ContainerRun, before: Observation | None, booted_at: float) -> bool:
    """Whether its exit code says how the program did: not if it was ended, as it seems, with all of its host."""
    with_its_host = run.exit_code in OF_SHUTDOWN and not run.oom_killed and (run.finished_at or 0.0) < booted_at
    return _was_seen_to_end(run, before) and not with_its_host


def _was_seen_to_end(run: ContainerRun, before: Observation | None) -> bool:
    """Whether its exit code is of this run.

    The engine keeps an older one, or 0, for a container that ended with its host. An end that is new since the last
    observation is this run's, whatever its time says: clocks may be set back, and of a container that ends at once the
    engine may note the start after the end. Without an earlier observation the end has to have a time after the start.
    """
    if run.finished_at is None or run.started_at is None or run.exit_code not in EXIT_CODES:
        return False
    if before is not None and (not before.running or before.started_at == run.started_at):
        is_news = before.finished_at != run.finished_at
    else:
        is_news = False
    return is_news or run.finished_at > run.started_at - FILE_TICK_S


class Ledger:
    def __init__(self) -> None:
        self._last: dict[ContainerId, Observation] = {}

    def last(self, container_id: ContainerId) -> Observation | None:
        return self._last.get(container_id)

    def observe(self, seen: Observation) -> list[ContainerEvent]:
        """The events between the last observation of this container and this one."""
        before = self._last.get(seen.id)
        self._last[seen.id] = seen
        same_run = before is not None and before.started_at == seen.started_at
        was_running = before is not None and before.running
        events = []
        if was_running and not same_run:
            events.append(ContainerEvent(seen.id, seen.task, EventKind.EXITED, None))
        if seen.running and not (same_run and was_running):
            events.append(ContainerEvent(seen.id, seen.task, EventKind.STARTED))
        if seen.state is ContainerState.EXITED and before is not None and not (same_run and not was_running):
            if not same_run:
                events.append(ContainerEvent(seen.id, seen.task, EventKind.STARTED))
            events.append(ContainerEvent(seen.id, seen.task, EventKind.EXITED, seen.exit_code, seen.exit_reason))
        return events

    def gone(self, container_id: ContainerId) -> list[ContainerEvent]:
        """The engine doesn't know it any more."""
        before = self._last.pop(container_id, None)
        if before is None or not before.running:
            return []
        return [ContainerEvent(container_id, before.task, EventKind.EXITED, None)]

    def observations(self) -> list[Observation]:
        return list(self._last.values())

    def known(self) -> frozenset[ContainerId]:
        return frozenset(self._last)

    def agrees(self, container_id: ContainerId, state: ContainerState, started_at_s: int) -> bool:
        """Whether a row of the engine's list (whole seconds) tells nothing that the last observation didn't."""
        before = self._last.get(container_id)
        if before is None or before.state is not state:
            return False
        return state is ContainerState.CREATED or int(before.started_at or 0) == started_at_s

    def is_news(self, container_id: ContainerId, action: str, at: float) -> bool:
        """Whether the engine's event tells of something that was not seen yet."""
        before = self._last.get(container_id)
        if action == "remove":
            return before is not None  # of one that is known to be gone, its end was told
        if before is None or before.started_at is None:
            return True
        if action == "died":
            return before.running and at >= before.started_at
        # Its start event is written a few milliseconds after a container's recorded start.
        return not before.running or at - before.started_at > 1.0
