"""Repair stored timestamps that lie in the future because a former leader's clock was ahead.

- Schedules, back-offs, deadlines and canary holds count from stored timestamps, so a clock two years ahead would stall
  them for two years. The next pass resets such timestamps to now and decides nothing else.
- Small skew is harmless: only timestamps more than `AHEAD_MAX_S` ahead are reset.
- The leader can only trust its own clock. If that is behind, the timestamps become too early, like all it writes.
- A job schedule is not reset by a leader whose clock may be behind, because runs would repeat. The job waits and
  reports why.
"""

from collections.abc import Iterable, Iterator
from operator import attrgetter
from typing import Any

from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import Node, Task
from swarmlet.model.observed import TaskStatus
from swarmlet.model.quantities import format_duration, format_time
from swarmlet.model.service.job import Job
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.controllers.changes.steps import batch_transactions
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import TaskRecord

AHEAD_MAX_S = 60.0
"""How far in the future a timestamp may be and still count as harmless clock skew."""
BEHIND_MAX_S = 86_400.0
"""How far in the future a job's schedule may be before it is blamed on its writer's clock, not on this leader's."""


def is_in_future(timestamp: float, now: float) -> bool:
    """Return whether a timestamp is further in the future than clock skew can explain."""
    return timestamp > now + AHEAD_MAX_S


def task_changed_at(view: ClusterView, record: TaskRecord) -> float:
    """Return when the task's status last changed, or its creation time if the reported time is in the future."""
    return read_change_time(record.task, record.status, view.now)


def read_change_time(task: Task, status: TaskStatus | None, now: float) -> float:
    """Return the result of `task_changed_at`, for a caller without a view."""
    if status is None or is_in_future(status.changed_at, now):
        return task.created_at
    return max(status.changed_at, task.created_at)


def schedule_stall_message(job: Job, now: float) -> str | None:
    """Return a message if the job's schedule is stalled because this leader's clock is behind its predecessor's."""
    if not is_in_future(job.scheduled_until, now):
        return None
    until = format_time(job.scheduled_until, "second")
    return f"no run starts before the leader's clock reaches {until}: it is behind the previous leader's clock"


def has_future_timestamps(state: ClusterState, services: Iterable[ServiceId], now: float) -> bool:
    """Return whether any of the services has a future timestamp that `reset_future_timestamps` would reset."""
    # Copy these services' objects into an empty state and compute the reset for that, to avoid scanning all objects.
    partial_state = ClusterState()
    for prefix, table in state.tables.items():
        # Each table stores one kind of object, and `table.by` has its indexes by field.
        if "service" not in table.by:
            continue  # objects of this kind do not belong to a service
        for service in services:
            for stored in table.by["service"].get(service, {}).values():
                name = stored.value.key.removeprefix(prefix)
                partial_state.tables[prefix].put(name, stored)
    return bool(reset_future_timestamps(partial_state, now))


def reset_future_timestamps(state: ClusterState, now: float) -> list[Transaction]:
    """Return transactions that reset future timestamps to now; empty if there are none."""
    steps: list[Transaction] = []
    furthest_timestamp = now
    for objects, fields in _timestamp_fields(state, now):
        # `attrgetter` returns a tuple only for two or more fields, so the first field is passed twice.
        read_timestamps = attrgetter(fields[0], *fields)
        for stored in objects:
            latest = max(read_timestamps(stored.value))
            # An object from a newer version is left alone, since writing it would drop the fields unknown here.
            if is_in_future(latest, now) and stored.value.key not in state.unreadable:
                furthest_timestamp = max(furthest_timestamp, latest)
                steps.append(_build_reset(stored, fields, now))

    # An autoscaler's history contains many timestamps. It is deleted instead of repaired, which only restarts the
    # autoscaler's stabilization window.
    for history in state.autoscaling.values():
        if is_in_future(history.value.seen_at, now):
            furthest_timestamp = max(furthest_timestamp, history.value.seen_at)
            steps.append(history.build_delete())

    largest_offset = format_duration(furthest_timestamp - now)
    reason = f"timestamps up to {largest_offset} in the future were reset to now: a leader's clock was wrong"
    return batch_transactions(steps, reason)


def _build_reset(stored: Versioned[Any], fields: Iterable[str], now: float) -> Transaction:
    """Return the transaction that sets each of the object's future timestamps to now."""
    changes: dict[str, object] = {name: min(getattr(stored.value, name), now) for name in fields}
    if isinstance(stored.value, Node):
        changes["recent_failures"] = tuple(min(failed_at, now) for failed_at in stored.value.recent_failures)
    return stored.build_update(**changes)


def _timestamp_fields(state: ClusterState, now: float) -> Iterator[tuple[Iterable[Versioned[Any]], tuple[str, ...]]]:
    """Yield, for each kind of object, the stored objects and the names of the timestamps that timeouts count from."""
    yield state.tasks.values(), ("created_at", "stopped_at")
    yield state.nodes.values(), ("status_since",)
    # A job's schedule is reset only if a clock that was ahead wrote it. If this leader's clock is behind instead,
    # moving the schedule back would start runs a second time.
    rewindable_jobs = [stored for stored in state.jobs.values() if _was_scheduled_by_fast_clock(stored.value, now)]
    yield rewindable_jobs, ("scheduled_until", "missed_last")
    yield state.job_runs.values(), ("created_at",)
    yield state.one_off_runs.values(), ("created_at",)
    yield state.rollouts.values(), ("started_at", "failures_count_from", "step_reached_at")


def _was_scheduled_by_fast_clock(job: Job, now: float) -> bool:
    """Return whether the job's schedule is in the future because its writer's clock was ahead."""
    # A leader whose clock jumps forward records the runs that it jumps over as missed. `missed_last` is the scheduled
    # time of the latest missed run.
    has_missed_future_run = job.missed_last > now
    is_implausibly_far_ahead = job.scheduled_until > now + BEHIND_MAX_S
    return has_missed_future_run or is_implausibly_far_ahead
