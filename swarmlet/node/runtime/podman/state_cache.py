"""Track the last observed state of each container and derive events from changes. No I/O.

The engine's events are only hints to inspect: they arrive up to 250 ms late, when the container may already be running
again. Events are therefore derived by comparing two observations. Each transition is reported once, in order, and a
late hint changes nothing.

A container first seen after its exit produces no event; a resync lists it.
"""

import signal

from msgspec import Struct

from swarmlet.model.ids import TaskId
from swarmlet.node.runtime.cgroups import OUT_OF_MEMORY
from swarmlet.node.runtime.interface import (
    LOOPBACK,
    NAME_SERVER_LABEL,
    STOPPED_WITH_HOST,
    TASK_LABEL,
    ContainerEvent,
    ContainerId,
    ContainerState,
    EventKind,
    staged_paths_from_labels,
)
from swarmlet.node.runtime.podman.responses import ContainerInspection, ContainerRunState
from swarmlet.node.runtime.preludes import remove_prelude

EXIT_CODES = range(256)
"""Valid exit codes. The engine reports -1 for an exit that it did not see."""
FILE_TICK_S = 0.02
"""Exit times are file timestamps, which lag the clock used for start times by up to one kernel tick."""
START_EVENT_DELAY_S_MAX = 1.0
"""Podman writes a start event a few milliseconds after the recorded start. A later event belongs to another run."""


class ContainerObservation(Struct, frozen=True):
    """A container's state at one inspection."""

    id: ContainerId
    task: TaskId
    state: ContainerState
    exit_code: int | None = None
    started_at: float | None = None
    pid: int = 0
    address: str = ""
    stop_signal: int = signal.SIGTERM
    finished_at: float | None = None
    """Time of the last exit that the engine recorded, possibly from an earlier run."""
    pod: str = ""
    """The engine's id of its pod."""
    exit_reason: str = ""
    """Extra detail on the last exit, such as 'ran out of memory'."""
    name_server: str = ""
    """The node's DNS server, if the container uses it."""
    abandoned: bool = False
    """Its process and its monitor (conmon) are both gone, so the engine will report it as running forever."""
    command: tuple[str, ...] = ()
    environment: tuple[str, ...] = ()
    log_path: str = ""
    paths: tuple[tuple[str, str], ...] = ()
    """Pairs of `/` or a mount target, and a host path on the same disk."""

    @property
    def running(self) -> bool:
        """Whether the container is running."""
        return self.state is ContainerState.RUNNING


def parse_container_state(status: str, has_process: bool = False) -> ContainerState:
    """Map a Podman status to a `ContainerState`.

    A transitional status counts as the state it comes from. A status that is not listed here counts as running if the
    container has a process.
    """
    if status in ("created", "configured", "initialized"):
        return ContainerState.CREATED
    if status in ("running", "paused", "stopping"):
        return ContainerState.RUNNING
    if status in ("stopped", "exited", "removing", "dead", "unknown"):
        return ContainerState.EXITED
    return ContainerState.RUNNING if has_process else ContainerState.EXITED


def observation_from_inspection(
    inspected: ContainerInspection,
    previous: ContainerObservation | None = None,
    booted_at: float = 0.0,
    is_witnessed: bool = False,
) -> ContainerObservation:
    """Convert an inspection to a `ContainerObservation`, given the previous one and the host's boot time.

    `is_witnessed` means that an earlier agent recorded this exit as the program's own, not caused by a stop signal.
    """
    run = inspected.state
    state = parse_container_state(run.status, has_process=run.pid > 0)
    if state is ContainerState.CREATED and run.started_at is not None:
        state = ContainerState.EXITED  # after a reboot Podman 4 resets every container to "created"

    exit_code: int | None = None
    reason = ""
    if state is ContainerState.EXITED:
        exit_code, reason = _read_exit(run, previous, booted_at, is_witnessed)

    addresses = [network.address for network in inspected.networks.values() if network.address]
    if not addresses and inspected.network_mode == "host":
        addresses = [LOOPBACK]  # host network
    return ContainerObservation(
        id=ContainerId(inspected.id),
        task=TaskId(inspected.labels.get(TASK_LABEL, "")),
        state=state,
        exit_code=exit_code,
        started_at=run.started_at,
        finished_at=run.finished_at,
        pid=run.pid,
        address=addresses[0] if addresses else "",
        stop_signal=inspected.stop_signal,
        pod=inspected.pod,
        command=remove_prelude(inspected.command),
        environment=tuple(inspected.environment),
        log_path=inspected.log_path,
        paths=_list_host_paths(inspected),
        name_server=inspected.labels.get(NAME_SERVER_LABEL, ""),
        exit_reason=OUT_OF_MEMORY if run.oom_killed else reason,
    )


def _read_exit(
    run: ContainerRunState, previous: ContainerObservation | None, booted_at: float, is_witnessed: bool
) -> tuple[int | None, str]:
    """Return an ended run's exit code, if that reflects the program's outcome, and the reason for the exit."""
    if previous is not None and previous.exit_code is not None and previous.started_at == run.started_at:
        # An exit code that was already determined for this run is kept, even if the engine has reset its own.
        return previous.exit_code, previous.exit_reason
    if run.started_at is None and run.finished_at is not None:
        return run.exit_code, ""  # it was killed after its set-up, before its program could run
    if not _exit_belongs_to_run(run, previous, is_witnessed):
        return None, ""
    was_seen_running = previous is not None and previous.running
    # An exit from before this boot that no agent saw was probably caused by the shutdown, so its code says nothing
    # about whether the program finished its work.
    ended_before_boot = (run.finished_at or 0.0) < booted_at
    is_own_exit = is_witnessed or was_seen_running or run.oom_killed
    if ended_before_boot and not is_own_exit:
        return None, STOPPED_WITH_HOST
    return run.exit_code, ""


def _exit_belongs_to_run(run: ContainerRunState, previous: ContainerObservation | None, is_witnessed: bool) -> bool:
    """Return whether the exit code belongs to this run.

    For a container that died with its host, the engine keeps an older code or 0. Any one of these proves the code:

    - An earlier agent has seen and recorded the exit (`is_witnessed`).
    - The exit is new since the last observation. This needs no reliable timestamps: clocks can be set back, and for a
      very short run the engine may record the start after the exit.
    - The exit's timestamp is later than the start's.
    """
    if run.finished_at is None or run.started_at is None or run.exit_code not in EXIT_CODES:
        return False
    if run.status == "initialized":
        return False  # the engine has reset the code for the next run

    if previous is None:
        is_new_exit = False
    else:
        # If an earlier run was active at the last observation, a new exit time could be that run's, and proves nothing.
        was_earlier_run_active = previous.running and previous.started_at != run.started_at
        is_new_exit = not was_earlier_run_active and previous.finished_at != run.finished_at
    ended_after_start = run.finished_at > run.started_at - FILE_TICK_S
    return is_witnessed or is_new_exit or ended_after_start


class ContainerStateCache:
    """The last observation of each container, from which start and exit events are derived."""

    def __init__(self) -> None:
        self._last_observations: dict[ContainerId, ContainerObservation] = {}

    def last_observation(self, container_id: ContainerId) -> ContainerObservation | None:
        """Return the last observation of a container, if any."""
        return self._last_observations.get(container_id)

    def observe(self, observation: ContainerObservation) -> list[ContainerEvent]:
        """Store an observation and return the events since the previous one."""
        previous = self._last_observations.get(observation.id)
        self._last_observations[observation.id] = observation
        is_same_run = previous is not None and previous.started_at == observation.started_at
        was_running = previous is not None and previous.running
        continues_active_run = is_same_run and was_running
        had_already_exited = is_same_run and not was_running

        events = []
        # The container was restarted between two observations, so the earlier run's exit code is lost.
        if was_running and not is_same_run:
            events.append(ContainerEvent(observation.id, observation.task, EventKind.EXITED, None))
        if observation.running and not continues_active_run:
            events.append(ContainerEvent(observation.id, observation.task, EventKind.STARTED))
        # Report an exit once, and only for a container that has been observed before.
        if observation.state is ContainerState.EXITED and previous is not None and not had_already_exited:
            # A whole run can begin and end between two observations.
            if not is_same_run:
                events.append(ContainerEvent(observation.id, observation.task, EventKind.STARTED))
            events.append(
                ContainerEvent(
                    observation.id, observation.task, EventKind.EXITED, observation.exit_code, observation.exit_reason
                )
            )
        return events

    def record_removal(self, container_id: ContainerId) -> list[ContainerEvent]:
        """Forget a removed container, and return an exit event if it was running."""
        previous = self._last_observations.pop(container_id, None)
        if previous is None or not previous.running:
            return []
        return [ContainerEvent(container_id, previous.task, EventKind.EXITED, None)]

    def observations(self) -> list[ContainerObservation]:
        """Return the last observation of every container."""
        return list(self._last_observations.values())

    def container_ids(self) -> frozenset[ContainerId]:
        """Return the ids of all tracked containers."""
        return frozenset(self._last_observations)

    def matches_listing(self, container_id: ContainerId, state: ContainerState, started_at_s: int) -> bool:
        """Return whether a container list entry (in whole seconds) matches the last observation."""
        previous = self._last_observations.get(container_id)
        if previous is None or previous.state is not state:
            return False
        return state is ContainerState.CREATED or int(previous.started_at or 0) == started_at_s

    def is_new_event(self, container_id: ContainerId, action: str, at: float) -> bool:
        """Return whether an engine event reports a change that has not been observed yet."""
        previous = self._last_observations.get(container_id)
        if action == "remove":
            return previous is not None  # an untracked container's exit has already been reported
        if previous is None or previous.started_at is None:
            return True
        if action == "died":
            return previous.running and at >= previous.started_at  # an older event concerns an earlier run
        # The remaining action is "start". An event long after the known start must belong to a later run.
        is_later_run = at - previous.started_at > START_EVENT_DELAY_S_MAX
        return not previous.running or is_later_run


def _list_host_paths(inspected: ContainerInspection) -> tuple[tuple[str, str], ...]:
    """Return a host path on the same disk as the container's root and as each of its mounts."""
    paths = {"/": inspected.static_dir}
    paths |= {mount.destination: mount.source for mount in inspected.mounts}
    paths |= staged_paths_from_labels(inspected.labels)  # the engine's sources for these no longer exist
    return tuple(paths.items())
