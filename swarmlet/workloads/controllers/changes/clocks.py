"""Moments that lie in the future although they have passed: some leader's clock was ahead when it wrote them down.

Rules:
- Schedules, back-offs, deadlines and a canary's hold count from moments on record. From one that was written by a clock
  two years ahead they would count for two years. So the next pass takes such moments back to now, says so in its
  transaction, and decides nothing else.
- Hosts differ by a little, which costs no more than itself: only what is more than `AHEAD_MAX_S` ahead is taken back.
- A leader has no clock but its own. Where that one is behind, the moments become too early, like all that it writes.
- A schedule alone is not taken back to a leader whose clock may be behind: it would run a second time what has run. It
  waits, and the job says so.

Decision record 0083.
"""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from operator import attrgetter
from typing import Any

from swarmlet.model.ids import ServiceId
from swarmlet.model.objects import Node
from swarmlet.model.service.job import Job
from swarmlet.model.state import ClusterState, Versioned
from swarmlet.model.transaction import Transaction
from swarmlet.workloads.controllers.changes.steps import pack
from swarmlet.workloads.controllers.view.cluster import ClusterView, TaskRecord

AHEAD_MAX_S = 60.0
BEHIND_MAX_S = 86_400.0
"""No clock that anybody works with is further behind than this."""


def is_ahead(moment: float, now: float) -> bool:
    return moment > now + AHEAD_MAX_S


def changed_at(view: ClusterView, each: TaskRecord) -> float:
    """By its node's clock, unless that one is ahead."""
    said = each.status.changed_at if each.status else 0.0
    return each.task.created_at if is_ahead(said, view.now) else max(said, each.task.created_at)


def schedule_held_up(job: Job, now: float) -> str | None:
    """Why no run begins although moments come, where the leader's clock is behind the one that last decided."""
    if not is_ahead(job.decided_until, now):
        return None
    until = f"{datetime.fromtimestamp(job.decided_until, UTC):%Y-%m-%d %H:%M:%S} UTC"
    return f"no run begins before the leader's clock shows {until}: it is behind that of the leader before"


def is_any_ahead(state: ClusterState, services: Iterable[ServiceId], now: float) -> bool:
    """Whether `taken_back` has to do with something of these services."""
    only = ClusterState()
    for prefix, table in state.tables.items():
        for id_ in services if "service" in table.by else ():
            for each in table.by["service"].get(id_, {}).values():
                only.tables[prefix].put(each.value.key.removeprefix(prefix), each)
    return bool(taken_back(only, now))


def taken_back(state: ClusterState, now: float) -> list[Transaction]:
    """Empty where no moment on record is ahead."""
    latest, steps = now, list[Transaction]()
    for stored, fields in _written(state, now):
        moments = attrgetter(fields[0], *fields)  # of one field alone it would give no tuple
        for each in [each for each in stored if is_ahead(max(moments(each.value)), now)]:
            if each.value.key not in state.unreadable:
                latest = max(latest, *moments(each.value))
                changes: dict[str, object] = {name: min(getattr(each.value, name), now) for name in fields}
                if isinstance(each.value, Node):
                    changes["downs"] = tuple(min(at, now) for at in each.value.downs)
                steps.append(each.changed(**changes))
    for scaling in state.autoscaling.values():
        if is_ahead(scaling.value.seen_at, now):  # made of many moments: its windows begin anew
            latest = max(latest, scaling.value.seen_at)
            steps.append(scaling.deleted())
    ahead_s = latest - now
    lead = f"{ahead_s / 86_400:.1f} days" if ahead_s >= 86_400 else f"{ahead_s / 60:.0f} minutes"
    return pack(steps, f"moments up to {lead} ahead taken back to now: some leader's clock was wrong")


def _written(state: ClusterState, now: float) -> Iterator[tuple[Iterable[Versioned[Any]], tuple[str, ...]]]:
    """All that controllers count from, by kind, and the fields that hold it."""
    yield state.tasks.values(), ("created_at", "stopped_at")
    yield state.nodes.values(), ("status_since",)
    yield (each for each in state.jobs.values() if _has_leapt(each.value, now)), ("decided_until", "missed_last")
    yield state.job_runs.values(), ("created_at",)
    yield state.one_off_runs.values(), ("created_at",)
    yield state.rollouts.values(), ("begun_at", "judged_from", "step_reached_at")


def _has_leapt(job: Job, now: float) -> bool:
    """Whether its schedule got ahead by a clock that was wrong, and not by its runs, seen by a clock that is behind.

    A clock that leaps ahead leaves moments behind it that nobody saw: they were noted down as missed.
    """
    return job.missed_last > now or job.decided_until > now + BEHIND_MAX_S
