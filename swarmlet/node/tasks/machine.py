"""One task's life on its node: events in, effects out, no clock and no I/O.

Theory of operation. Each event first changes what is known (`TaskKnowledge.absorb`); then `_advance` compares what
is with what is wanted (run, stop, gone) and starts the next operation, if any; then the status is derived and, if it
differs, published. Nothing else decides, so a machine can be made at any moment of a container's life and goes on
from there: adoption is no case of its own.

Rules:
1. At most one operation is out. While its outcome is uncertain, look before acting.
2. An engine that is away leaves phase, health and endpoints as they are.
3. Endpoints are published only while the task runs, is healthy and ready, and is wanted; and a container is stopped no
   sooner than `drain_s` after they were withdrawn, so that proxies everywhere let go first. The same holds for a task
   without ports that clients reach by name.
4. The same container is started again in place; a new one is made only when there is none, or where the engine never
   starts it, not even once.
5. A container is named after its task, so an engine holds at most one for it.
6. Without a task object a container is an orphan: stopped and removed, and nothing is published of it.
7. A container in its host's network is started only when the one that it takes the place of has ended: both want the
   same port, and a probe would take the old one's answer for the new one's.
8. An exclusive task is started only while it has a lease, and stopped before that runs out; its guard would kill it
   then (see `model.exclusive`).
"""

from swarmlet.model.exclusive import LAPSE_GRACE_S, STOP_AHEAD_S
from swarmlet.model.ids import TaskId
from swarmlet.model.image_cache import image_key
from swarmlet.model.observed import Health, Phase, TaskStatus
from swarmlet.model.spec import CommandProbe
from swarmlet.node.runtime.interface import ContainerState
from swarmlet.node.settings import MESSAGE_CHARS_MAX, NodeSettings
from swarmlet.node.tasks import events
from swarmlet.node.tasks.health import HealthTracker
from swarmlet.node.tasks.knowledge import TaskGoal, TaskKnowledge


class TaskMachine:
    """`absent`: it is known that the engine has no container for this task yet, so none is looked for."""

    def __init__(self, task_id: TaskId, settings: NodeSettings, absent: bool = False) -> None:
        self.task_id = task_id
        self.wake_at: float | None = None
        """When the next `Woken` is due; None: no timer."""
        self.finished = False
        """Nothing is left of the task on this node; no more events are taken."""
        self._settings = settings
        self.known = TaskKnowledge(task_id, settings, absent)
        self._lapses = False
        self._serving = False
        self._was_ready = False
        """When it was last to run."""
        self._never_served = absent
        self._withdrawn_at: float | None = None
        """When endpoints were last withdrawn from the published status."""
        self._published: TaskStatus | None = None
        self._effects: list[events.Effect] = []

    def step(self, event: events.Event, now: float) -> list[events.Effect]:
        assert not self.finished, f"task {self.task_id} got {event} after its end"
        self._effects = []
        self.known.absorb(event, now)
        self._advance(now)
        self._publish(now)
        return self._effects

    # what to do next, from what is known

    def _advance(self, now: float) -> None:
        known = self.known
        self.wake_at = None
        self._lapses = self._has_no_lease(now)
        if isinstance(known.busy, events.EnsureImage) and not known.wants_to_run:
            self._effects.append(events.CancelOperation())
            known.busy = None
        if known.busy is None and not self._waits_until(known.retries.due_at, now):
            known.retries.due_at = None
            self._choose(now)
        self._advance_probes(now)

    def _choose(self, now: float) -> None:
        known = self.known
        runs = known.state is ContainerState.RUNNING
        if known.doubt and not (runs and not known.wants_to_run and not known.stop_returned):
            self._begin(events.Inspect())
        elif runs and (not known.wants_to_run or self._lapses or self._must_be_restarted()):
            self._stop_when_let_go(now)
        elif known.wants_to_run and not runs:
            self._advance_start(now)
        elif known.wanted is TaskGoal.GONE and known.container is not None:
            self._begin(events.RemoveContainer(known.container))
        elif known.wanted is TaskGoal.GONE:
            self.finished = True

    def _advance_start(self, now: float) -> None:
        known, task = self.known, self.known.task
        assert task is not None
        if known.restarts.given_up or self._waits_until(known.restarts.due_at, now):
            return
        if known.state is not None and (self._lapses or known.blocked_by is not None):
            return
        if known.container is not None and known.is_beyond_start:
            self._begin(events.RemoveContainer(known.container))
            return
        known.restarts.begun()
        if known.state is None and not known.image.is_present:
            template = task.template
            self._begin(events.EnsureImage(template.image, template.pull_policy, task.image_digest, template.signed_by))
        elif known.state is None:
            self._begin(events.CreateContainer(task))
        else:
            assert known.container is not None
            known.start_uncertain = True
            self._begin(events.StartContainer(known.container))

    def _has_no_lease(self, now: float) -> bool:
        """It is to run and may not (any longer)."""
        known = self.known
        if not known.wants_to_run or known.task is None or not known.task.template.exclusive:
            return False
        return not self._waits_until(known.lease.until - STOP_AHEAD_S, now)

    def _must_be_restarted(self) -> bool:
        known = self.known
        assert known.task is not None
        unhealthy = known.run.health is not None and known.run.health.health is Health.UNHEALTHY
        # Where no restart would follow, a task that still does something is better than none.
        return unhealthy and known.restarts.allowed(known.task.template.restart)

    def _stop_when_let_go(self, now: float) -> None:
        known = self.known
        since = now if self._serving else self._withdrawn_at
        own_s = known.task.template.drain_s if known.task and known.wanted is TaskGoal.STOP else 0.0
        if since is not None and self._waits_until(since + (own_s or self._settings.drain_s), now):
            return
        assert known.container is not None
        known.lease.is_stopping_task = self._lapses
        known.run.is_stopping_unhealthy = known.wants_to_run and not self._lapses
        grace_s = known.task.template.stop_grace_period_s if known.task else self._settings.orphan_grace_s
        grace_s = min(grace_s, LAPSE_GRACE_S) if self._lapses else grace_s
        self._begin(events.StopContainer(known.container, grace_s))

    def _advance_probes(self, now: float) -> None:
        known = self.known
        health, readiness = known.run.health, known.run.readiness
        if health is None or not known.wants_to_run:
            return
        if health.steady_at is not None and not self._waits_until(health.steady_at, now):
            health.stood_the_trial(now)
        until = known.restarts.crash_loop_until
        if until is not None and health.health is Health.HEALTHY and not self._waits_until(until, now):
            known.restarts.leave_crash_loop()
        self._advance_probe(health, now)
        if readiness is not None:
            self._advance_probe(readiness, now)

    def _advance_probe(self, tracker: HealthTracker, now: float) -> None:
        known = self.known
        if tracker.check is None or tracker.probe_at is None:
            return
        check, endpoint, greets = tracker.check, None, False
        if not isinstance(check.probe, CommandProbe):
            port = check.probe.port
            greets = known.task is not None and port in known.task.template.proxy_protocol
            endpoint = next((found for found in known.endpoints if found.target_port == port), None)
            if endpoint is None and (known.doubt or isinstance(known.busy, events.Inspect)):
                return  # its addresses are being asked for
        if known.run.is_stopping_unhealthy or self._waits_until(tracker.probe_at, now):
            return
        assert known.container is not None
        tracker.probe_at = None
        is_readiness = tracker is known.run.readiness
        self._effects.append(
            events.RunProbe(
                known.run.number, check.probe, known.container, endpoint, check.timeout_s, is_readiness, greets
            )
        )

    def _begin(self, operation: events.OperationEffect) -> None:
        known = self.known
        assert known.busy is None
        known.busy = operation
        self._effects.append(operation)

    def _waits_until(self, at: float | None, now: float) -> bool:
        if at is None or at <= now:
            return False
        self.wake_at = at if self.wake_at is None else min(self.wake_at, at)
        return True

    # what the others may know

    def _publish(self, now: float) -> None:
        status = None if self.finished else self._status()
        is_named = self._settings.has_names and status is not None and status.ready and status.address != ""
        serving = is_named or (status is not None and bool(status.endpoints))
        if self._serving and not serving:
            self._withdrawn_at = now
        self._serving = serving
        if status is not None and status.phase not in (Phase.STOPPING, Phase.STOPPED):
            self._was_ready = status.ready
        if status != self._published:
            self._published = status
            self._effects.insert(0, events.Publish(status))  # before it is acted upon: proxies let go first

    def _status(self) -> TaskStatus | None:
        known = self.known
        if known.task is None:
            return None
        phase = self._phase()
        told = phase is Phase.RUNNING and not self._lapses
        health = known.run.health.health if told and known.run.health else Health.UNKNOWN
        readiness = known.run.readiness.health if known.run.readiness else Health.HEALTHY
        unready = phase is Phase.RUNNING and readiness is not Health.HEALTHY
        self._never_served = self._never_served and (health is not Health.HEALTHY or unready)
        return TaskStatus(
            task=self.task_id,
            service=known.task.service,
            revision=known.task.revision,
            phase=phase,
            health=health,
            early=health is Health.HEALTHY and known.run.health is not None and known.run.health.is_early,
            unready=unready,
            endpoints=known.endpoints if health is Health.HEALTHY and not unready else (),
            address=known.address if phase in (Phase.RUNNING, Phase.STOPPING) else "",
            message=" ".join(self._message(phase).split())[:MESSAGE_CHARS_MAX],
            restarts=known.restarts.count,
            crash_looping=known.wants_to_run and known.restarts.crash_loop_until is not None,
            parked=phase is Phase.BACKOFF and known.restarts.parked,
            exit_code=known.exit_code,
            image_id=known.image.id,
            image_digest=known.image.digest,
            lacks_image=image_key(known.task.template.image) if known.retries.lacks_image else "",
            never_served=self._never_served,
            out_of_sight=phase is Phase.PENDING and known.doubt and not self._never_served,
        )

    def _phase(self) -> Phase:
        known = self.known
        runs = known.state is ContainerState.RUNNING
        if not known.wants_to_run:
            moving = runs or known.doubt or not isinstance(known.busy, events.RemoveContainer | None)
            return Phase.STOPPING if moving else Phase.STOPPED
        if runs:
            return Phase.RUNNING
        if isinstance(known.busy, events.EnsureImage):
            return Phase.PULLING
        if isinstance(known.busy, events.CreateContainer | events.StartContainer) or known.start_uncertain:
            return Phase.STARTING
        if known.restarts.given_up:
            return Phase.EXITED
        return Phase.BACKOFF if known.restarts.due_at is not None else Phase.PENDING

    def _message(self, phase: Phase) -> str:
        known = self.known
        if known.retries.reason:
            return known.retries.reason
        if self._lapses and phase in (Phase.PENDING, Phase.RUNNING):
            return "no leader has confirmed that it may run here: it waits for its lease"
        if known.blocked_by is not None and phase is Phase.PENDING:
            return f"waits for task {known.blocked_by} to end, which still has its port of the host"
        if phase in (Phase.STOPPING, Phase.STOPPED):
            reason = (known.task.stop_reason if known.task else "") or "no longer assigned to this node"
            # Of a task that had failed, what became of it says less than why.
            failure = "" if self._was_ready else known.restarts.failure
            return f"{failure}; {reason}" if failure else reason
        if phase in (Phase.BACKOFF, Phase.EXITED):
            return known.restarts.message
        messages = [tracker.message for tracker in (known.run.health, known.run.readiness) if tracker is not None]
        return next((message for message in messages if message), "")
