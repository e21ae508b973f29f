"""The moves of a rollout: which old tasks stop, and whose turn it is. `plan` makes room, and opens seats, by them.

Rules:
- Start-first: a new task starts beside the old one of its seat, which stops when the new one has stood its trial (or
  has ended, where the old one serves nobody either). So a rollout never costs a ready seat. At most `surge` seats hold
  more than one task.
- Stop-first: a seat's old task stops, within the disruption budget, then its seat is empty and gets a new one.
- Blue-green: every seat gets its new task; when all have stood their trial, all old ones stop.
- Who follows a task that leaves its node (see `relocation`) is none of the rollout's extra tasks, and has room of its
  own: a rollout that is stuck holds up no drain.
- No more than `at_once` seats are in transition: their new task is not there yet, or has not stood its trial and the
  delay after it. So a new task that does not become ready holds the rollout up, and the old ones serve on.
- When a newer revision arrives midway, the unfinished tasks of the one in between stop first; of several old tasks in
  a seat the youngest ready one is kept.
- A new task has stood its trial, is under way, or has failed. Silence is no verdict: a task on a node that does not
  speak has neither stood nor failed. A failure counts once a task is old enough to have had a second try (`patience_s`,
  after its start period); slowness once its `deadline_s` is over. All of it is read off the task's record and its
  node's last word, so any leader comes to the same verdict.
"""

from collections.abc import Collection, Iterable, Iterator

from msgspec import Struct

from swarmlet.controllers.changes.clocks import changed_at, is_ahead
from swarmlet.controllers.changes.steps import Stop
from swarmlet.controllers.view.cluster import ClusterView, Standing, TaskView
from swarmlet.controllers.view.task import Seat
from swarmlet.model.ids import RevisionHash, TaskId
from swarmlet.model.objects import Service
from swarmlet.model.observed import Health, Phase, TaskStatus
from swarmlet.model.revisions import NOBODY
from swarmlet.model.service.rollout import Order, RolloutPolicy, UpdatePolicy
from swarmlet.model.transaction import Compare


class Course(Struct, frozen=True):
    """How the rollout goes on from here: its policy, and what is stored of it, made one."""

    revision: RevisionHash
    policy: UpdatePolicy
    wanted: int
    at_once: int
    surge: int
    held: bool = False
    """Nothing new is begun."""
    new_max: int | None = None
    """So many seats may have a task of the new revision for now."""
    blue_green: bool = False
    serving: RevisionHash = NOBODY
    """Blue-green: whose tasks have the traffic."""
    before: Service | None = None
    """The service as its last healthy revision; None where there is none to replace anything by."""
    failed: frozenset[TaskId] = frozenset()
    """New tasks of which nothing is to be expected any more."""

    @property
    def switched(self) -> bool:
        return self.serving == self.revision

    @property
    def awaits_switch(self) -> bool:
        """Blue-green: until then a new task takes over from nobody."""
        return self.blue_green and not self.switched

    @property
    def earlier(self) -> Service | None:
        """What goes missing is replaced as this, where the rollout may not have every seat yet; None where it may."""
        partial = self.held or self.new_max is not None or self.awaits_switch
        return self.before if partial else None

    @property
    def stop_first(self) -> bool:
        return self.policy.order is Order.STOP_FIRST and not self.blue_green


def no_longer_needed(view: ClusterView, seats: Collection[Seat], course: Course, service: Compare) -> list[Stop]:
    """The tasks that the rollout no longer needs. Seats are left as they are; the caller takes the tasks out."""
    stops: list[Stop] = []
    beside: list[TaskView] = []
    following: list[TaskView] = []
    for seat in seats:
        seat_stops = list(_stops_in(view, seat, course, service))
        stopped = {stop.view.id for stop in seat_stops}
        stops += seat_stops
        kept = _holder(seat, [each for each in seat.formers if each.id not in stopped], course)
        next_one = follower(seat, course)
        for each in seat:
            if each.id not in stopped and each is not kept:
                (following if each is next_one else beside).append(each)
    stops += _above_surge(following, len(following) - course.at_once, service)
    return stops + _above_surge(beside, len(beside) - course.surge, service)


def _stops_in(view: ClusterView, seat: Seat, course: Course, service: Compare) -> Iterator[Stop]:
    current, formers = seat.current, seat.formers
    if course.blue_green:
        outdated = [former for former in formers if former.task.revision != course.revision]
        formers = [former for former in formers if former not in outdated]
        for former in outdated if course.switched else ():
            yield Stop(former, "replaced by a new revision", (service,))
    if current is not None and any(replaces(view, current, former, course) for former in formers):
        for former in formers:
            reason = former.leaves or "replaced by a new revision"
            yield Stop(former, reason, (service, current.compare))
        return
    if course.blue_green and course.switched:
        return
    keeper = _keeper(seat.formers, course)
    for former in seat.formers:
        if keeper is None or former is keeper:
            continue
        if former.standing is Standing.UNKNOWN and keeper.standing is not Standing.READY:
            continue  # its node has not spoken yet: it may be the one that serves
        if keeper.leaves and not former.leaves and _is_as_before(former, keeper, course):
            continue  # it is to follow the keeper, and will be ready
        reason = former.leaves or "superseded by a newer revision"
        yield Stop(former, reason, (service, keeper.compare))


def _is_as_before(former: TaskView, keeper: TaskView, course: Course) -> bool:
    earlier = course.earlier.revision if course.earlier else keeper.task.revision
    return former.task.revision in (keeper.task.revision, earlier)


def follower(seat: Seat, course: Course) -> TaskView | None:
    """Who is to take over from a task that leaves its node; None where nobody will, or nobody leaves."""
    if not any(former.leaves for former in seat.formers):
        return None
    sitting = seat.formers if course.awaits_switch else seat
    return next((each for each in sitting if not each.leaves and each.id not in course.failed), None)


def is_freed_by_switch(seat: Seat, course: Course) -> bool:
    """Blue-green, and nothing is in the way of the switch there: the seat's old tasks go with all others."""
    fails = seat.current is not None and seat.current.id in course.failed
    return course.awaits_switch and not course.held and not fails


def replaces(view: ClusterView, current: TaskView, former: TaskView, course: Course) -> bool:
    if has_stood(view, current, course.policy.monitor_s):
        return True
    if current.standing is not Standing.ENDED:
        return False
    # One that has ended serves nobody: it takes over from one that has ended too, or that is no use anyway.
    return former.standing is Standing.ENDED or (current.succeeded and former.standing is Standing.UNREADY)


def _keeper(formers: list[TaskView], course: Course) -> TaskView | None:
    """One that has the traffic; else the youngest that is ready and may stay; else the oldest, which once served."""
    if course.blue_green:
        formers = [former for former in formers if former.task.revision == course.serving] or formers
    ready = [former for former in formers if former.standing is Standing.READY]
    if ready:
        return ([former for former in ready if not former.leaves] or ready)[-1]
    return formers[0] if formers else None


def _holder(seat: Seat, formers: list[TaskView], course: Course) -> TaskView | None:
    """Whose seat it is, for now: all others are beside it. Never one that does not serve where another one does."""
    keeper, current = _keeper(formers, course), seat.current
    if keeper is None:
        return current
    serves = current is not None and not course.blue_green and current.standing is Standing.READY
    return current if serves and keeper.standing is not Standing.READY else keeper


def _above_surge(beside: list[TaskView], excess: int, service: Compare) -> list[Stop]:
    """After a scale-down fewer tasks may run beside others: the least worthy give way, the youngest first."""
    beside = sorted(beside, key=lambda view: (view.standing, -view.task.created_at, view.id))
    reason = "held back: fewer tasks may be replaced at a time"
    return [Stop(view, reason, (service,)) for view in beside[: max(excess, 0)]]


def room(seats: Collection[Seat], course: Course) -> int:
    """How many more tasks may start beside others."""
    return course.surge - sum(len(seat) - 1 for seat in seats) + following(seats, course)


def following(seats: Collection[Seat], course: Course) -> int:
    """How many tasks are to take over from such as leave their nodes: `at_once` at most."""
    return sum(len(seat) > 1 and follower(seat, course) is not None for seat in seats)


def turns(view: ClusterView, seats: Collection[Seat], course: Course, among: Collection[Seat]) -> list[Seat]:
    """The seats whose turn it is: those that serve least first, then in order."""
    free = course.wanted
    if not course.blue_green:
        ready = settled(view, seats, course.policy.monitor_s + course.policy.delay_s)
        free = course.at_once + len(ready) - sum(seat.current is not None for seat in seats)
    free = free - missing(seats, course) if course.stop_first else min(free, room(seats, course))
    if course.new_max is not None:
        free = min(free, share(seats, course) - missing(seats, course))
    waiting = sorted((seat for seat in among if not seat.currents), key=lambda seat: (seat.best.standing, seat.key))
    return waiting[: max(free, 0)]


def share(seats: Collection[Seat], course: Course) -> int:
    """How many more seats may have a task of the new revision for now."""
    if course.held or course.awaits_switch:
        return 0
    having = sum(any(each.task.revision == course.revision for each in seat) for seat in seats)
    return (course.wanted if course.new_max is None else course.new_max) - having


def missing(seats: Collection[Seat], course: Course) -> int:
    return max(0, course.wanted - len(seats))


HOPELESS_RESTARTS = 3
"""So many restarts without getting ready are no accident."""


def settled(view: ClusterView, seats: Iterable[Seat], trial_s: float) -> list[TaskView]:
    """The new tasks that have stood their trial, or have done their work."""
    currents = [seat.current for seat in seats if seat.current is not None]
    return [each for each in currents if each.succeeded or has_stood(view, each, trial_s)]


def has_stood(view: ClusterView, each: TaskView, trial_s: float) -> bool:
    """It has been ready for so long without a break, by its node's clock."""
    if each.standing is not Standing.READY:
        return False
    stood_at = changed_at(view, each) + trial_s
    view.wake_after(stood_at)
    return trial_s <= 0 or view.now >= stood_at


def failure(view: ClusterView, each: TaskView, policy: RolloutPolicy, judged_from: float) -> str:
    """Why it has failed, in words; empty while it has not."""
    if each.standing is Standing.ENDED:
        return "" if each.succeeded else failure_reason(each)
    if each.standing is not Standing.UNREADY:
        return ""
    begun_at = max(each.task.created_at, judged_from)
    check = each.task.template.health_check
    if is_hopeless(each.status):
        patient_until = begun_at + policy.patience_s + (check.start_period_s if check else 0.0)
        view.wake_after(patient_until)
        if view.now >= patient_until:
            return failure_reason(each)
    if is_overdue(view, each, policy, judged_from):
        return failure_reason(each) or f"is not ready after {policy.deadline_s:g} s"
    return ""


def is_overdue(view: ClusterView, each: TaskView, policy: RolloutPolicy, judged_from: float) -> bool:
    """Its time is over. One that was ready before, and has only now stopped being so, gets it anew."""
    if each.standing is not Standing.UNREADY:
        return False
    since = max(each.task.created_at, judged_from)
    if each.status is not None and not each.status.never_served and not is_hopeless(each.status):
        if is_ahead(each.status.changed_at, view.now):
            return False  # it has served, and when it stopped to its node's clock can't say
        since = max(since, changed_at(view, each))
    view.wake_after(since + policy.deadline_s)
    return view.now >= since + policy.deadline_s


def is_hopeless(status: TaskStatus | None) -> bool:
    """A task that won't get ready unless something changes about its service; it is still tried again."""
    if status is None or status.ready or status.out_of_sight:
        return False
    is_lacking = status.phase in (Phase.PENDING, Phase.PULLING) and bool(status.lacks_image)
    return status.parked or status.restarts >= HOPELESS_RESTARTS or status.health is Health.UNHEALTHY or is_lacking


def is_stuck(status: TaskStatus | None) -> bool:
    """It, or its node, which can't start anything now: another one might."""
    if status is None or status.out_of_sight:
        return False
    return is_hopeless(status) or (status.phase in (Phase.PENDING, Phase.PULLING) and bool(status.message))


def never_served(view: ClusterView, each: TaskView, policy: RolloutPolicy) -> bool:
    """It is the first task of its seat, has failed from the beginning, and is old enough for a second try."""
    if each.status is None or not each.status.never_served or each.task.generation:
        return False
    return is_stuck(each.status) and view.now >= each.task.created_at + policy.patience_s


def failure_reason(each: TaskView) -> str:
    """Why it does not get ready; empty where it may merely need a little more time."""
    status = each.status
    if status is None:
        return ""
    if status.phase is Phase.EXITED:
        return status.message or f"ended with exit status {status.exit_code}"
    if status.phase is Phase.BACKOFF or status.health is Health.UNHEALTHY:
        return status.message or ("is unhealthy" if status.health is Health.UNHEALTHY else "keeps ending")
    if status.restarts:
        last = "" if status.exit_code is None else f", the last time with exit status {status.exit_code}"
        return f"keeps ending{last}"
    if status.phase is Phase.PENDING:
        return status.message
    return ""
