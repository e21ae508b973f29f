"""The rollout state machine: start, canary steps, blue-green switch, failure and completion.

- A rollout starts when the service's revision differs from that of its stored rollout, whose revision is then closed.
- It fails when the share of failed new tasks exceeds the policy, or a task or the whole rollout misses its deadline.
  The policy then either rolls back to the last healthy revision or pauses. A rollback is never rolled back, and a
  paused rollout is not evaluated.
- One crash in the observation window fails a new task, unless starting too early could explain it.
- A crash loop within `CRASH_LOOP_PROBATION_S` of a finished rollout's start marks its revision as failed until the
  tasks recover. With `on_crash_loop: rollback` it also rolls the revision back.
- Canary: the current step limits the updated slots. It is reached when they are all available, and ends after its hold
  time or on manual promotion. With `canary_analysis`, each step must also pass that, even at 100 %.
- Blue-green: traffic stays with the old revision until every new task is available.
- A service that writes to a volume is always updated stop-first, and never blue-green.
- The cluster never returns a database to an earlier image by itself once the new one has run (`upgraded_data`).
- A rollout is done when every slot holds only an available new task.
"""

import math
from collections.abc import Collection, Iterable

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.frozen import FieldOf
from swarmlet.model.ids import NodeId, service_id
from swarmlet.model.objects import Service
from swarmlet.model.observed import ObservedState
from swarmlet.model.revision_links import init_dependencies, is_init_service
from swarmlet.model.revisions import NO_REVISION, REASON_CHARS_MAX, Revision, RevisionOutcome, Rollout, RolloutState
from swarmlet.model.service.rollout import FailureAction, RolloutPolicy, UpdatePolicy, compute_max_surge
from swarmlet.model.spec import CrashLoopAction
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.workloads.admission import AdmissionError, Initiator
from swarmlet.workloads.controllers.changes.clock_skew import task_changed_at
from swarmlet.workloads.controllers.services import revision_history, rollout
from swarmlet.workloads.controllers.services.canary_analysis import CanaryAnalysisRun, CanaryVerdict
from swarmlet.workloads.controllers.services.rollout import (
    RolloutContext,
    is_readiness_overdue,
    rollout_failure_reason,
)
from swarmlet.workloads.controllers.services.upgraded_data import may_have_upgraded_files
from swarmlet.workloads.controllers.view.cluster import ClusterView
from swarmlet.workloads.controllers.view.task import ReplicaSlot, TaskReadiness, TaskRecord

FAILURES_SHOWN_MAX = 3
CRASH_LOOP_PROBATION_S = 3600.0
"""A revision that has worked this long is rarely the cause of a crash loop."""


class RolloutProgress(Struct):
    """The state of one service's rollout as it advances during a reconcile pass."""

    view: ClusterView
    service: Versioned[Service]
    desired: int
    rollout: Rollout
    """The rollout record as it will be after this pass."""
    rollback_transaction: Transaction | None = None
    """The rollback transaction if the rollout has failed; this pass then changes nothing else of the service."""
    message: str = ""
    """A human-readable reason why the rollout is blocked."""
    has_available_task: bool = False
    """A task of the revision is available. A rollout to zero replicas does not prove that it works."""
    has_recovered: bool = False
    """Every slot has an available task that is not in a crash loop."""
    crash_loop: str = ""
    """A description of the revision's crash loop, if it has one."""

    @classmethod
    def load_or_start(cls, view: ClusterView, service: Versioned[Service], desired: int) -> "RolloutProgress":
        """Load the service's rollout, or start a new one if its revision has changed."""
        stored = view.state.rollouts.get(service.value.id)
        if stored is None or stored.value.revision != service.value.revision:
            current = revision_history.new_rollout(view.state, service.value, view.now)
        else:
            current = _after_clock_jump(_as_declared(stored.value, service.value), view.clock_jumped_at)
        # Blue-green runs both revisions at once, which would put two writers on one volume.
        if current.serving != NO_REVISION and service.value.id in view.volumes.writers:
            current = current.model_copy(update={"serving": NO_REVISION})
        return cls(view, service, desired, current)

    @property
    def _strategy(self) -> RolloutPolicy:
        """The declared rollout policy, made stop-first if two tasks of a replica would write to the same volume."""
        declared = self.service.value.spec.rollout
        if self.service.value.id not in self.view.volumes.writers:
            return declared
        return declared.with_stop_first_order().model_copy(update={"blue_green": False})

    @property
    def _is_rolling_back(self) -> bool:
        """Whether a rollback is in progress. Once it is done, the update policy applies again."""
        return self.rollout.rollback and self.rollout.state is not RolloutState.DONE

    @property
    def policy(self) -> UpdatePolicy:
        """The update or rollback policy in effect, with parallelism 1 during a rolling restart."""
        paced = self._strategy.effective_update_policy(self._is_rolling_back)
        one_at_a_time = self.rollout.one_at_a_time and self.rollout.state is not RolloutState.DONE
        return paced.model_copy(update={"parallelism": 1}) if one_at_a_time else paced

    @property
    def _can_fail(self) -> bool:
        return self.rollout.state is RolloutState.RUNNING and self.policy.failure_action is not FailureAction.CONTINUE

    @property
    def _analysis(self) -> CanaryAnalysisRun | None:
        """The current canary analysis; None for a service without replicas, which gets no requests."""
        return (
            CanaryAnalysisRun.for_current_step(self.view.state, self.service.value, self.rollout)
            if self.desired
            else None
        )

    def _canary_verdict(self) -> CanaryVerdict:
        if (analysis := self._analysis) is None:
            return CanaryVerdict()
        return analysis.verdict(node.observed for node in self.view.nodes.values() if node.observed is not None)

    def advance(self, slots: Collection[ReplicaSlot]) -> RolloutContext:
        """Advance the canary step or blue-green switch, and return the rollout's current parameters."""
        declared, is_done = self._strategy, self.rollout.state is RolloutState.DONE
        # A rollback must not fall back to the revision that it undoes.
        no_way_back = is_done or self.rollout.rollback or not self._may_fall_back()
        failed = (slot.new_task.id for slot in slots if slot.new_task is not None and self._failure(slot))
        context = RolloutContext(
            revision=self.service.value.revision,
            policy=self.policy,
            desired=self.desired,
            at_once=self.policy.max_parallel_updates(self.desired),
            surge=compute_max_surge(declared, self.desired, is_rollback=self._is_rolling_back),
            held=self.rollout.state is RolloutState.PAUSED,
            blue_green=self.rollout.serving != NO_REVISION,
            serving=self.rollout.serving,
            before=None
            if no_way_back
            else revision_history.service_at_last_healthy(self.view.state, self.service.value),
            failed=frozenset(() if is_done else failed),
            has_next_batch=any(not slot.updated for slot in slots),
        )
        if context.held:
            self.message = f"the rollout is paused: {self.rollout.reason}".removesuffix(": ")
            return context
        if context.blue_green and not context.has_switched_traffic:
            settled = rollout.available_new_tasks(self.view, slots, context.policy)
            if len(settled) == len(slots) >= self.desired:
                self._change(serving=context.revision)
                return self.advance(slots)
        return self._with_canary(context, slots)

    def _may_fall_back(self) -> bool:
        """Return whether lost tasks may be replaced with the last healthy revision while the rollout is partial."""
        spec, target = self.service.value.spec, self._target()
        return not is_init_service(spec) and not (target and self._may_have_upgraded_files(target))

    def _may_have_upgraded_files(self, target: Revision) -> bool:
        observed = ObservedState({id_: node.observed for id_, node in self.view.nodes.items() if node.observed})
        return may_have_upgraded_files(self.view.state, observed, self.service.value, target.spec.template)

    def _with_canary(self, context: RolloutContext, slots: Collection[ReplicaSlot]) -> RolloutContext:
        canary = self.service.value.spec.rollout.canary
        if canary is None or self.rollout.rollback or self.rollout.state is RolloutState.DONE:
            return context
        while self.rollout.step < len(canary.steps):
            percent = canary.steps[self.rollout.step]
            new_max = math.ceil(self.desired * percent / 100)
            settled = rollout.available_new_tasks(self.view, slots, context.policy)
            ready_since = [task_changed_at(self.view, record) for record in settled]
            if len(ready_since) < new_max:
                if self.rollout.step_reached_at:
                    self._change(step_reached_at=0.0)
                return replace(context, new_max=new_max)
            if not self.rollout.step_reached_at:
                self._change(step_reached_at=self.view.now)
            if canary.hold_s is None:
                if self._analysis or any(slot.outdated for slot in slots):
                    self.message = f"the rollout waits at {percent} % until it is resumed"
                return replace(context, new_max=new_max)
            # A task that becomes ready again restarts the hold, so a flapping canary does not pass.
            hold_until = max([self.rollout.step_reached_at, *ready_since]) + canary.hold_s
            self.view.schedule_reconcile(hold_until)
            if self.view.now < hold_until:
                return replace(context, new_max=new_max)
            if objection := self._canary_verdict().blocking_reason:
                self.message = f"the rollout waits at {percent} %: {objection}"
                return replace(context, new_max=new_max)
            self._change(step=self.rollout.step + 1, step_reached_at=0.0, failures_count_from=self.view.now)
        return context

    # Failure

    def check_for_failure(self, slots: Collection[ReplicaSlot]) -> None:
        """Check for failure, and pause or roll back if needed. Call it before any task is changed."""
        self.crash_loop = self._describe_crash_loop(slots)
        rolls_back = self.service.value.spec.template.restart.on_crash_loop is CrashLoopAction.ROLLBACK
        may_roll_back = rolls_back and not self.rollout.rollback and self.rollout.state is not RolloutState.PAUSED
        if self.crash_loop and may_roll_back and (target := self._target()) is not None:
            self._roll_back(target, f"{self.crash_loop} (on_crash_loop: rollback)")
            return
        if not self._can_fail:
            return
        declared = self.service.value.spec.rollout
        failed = [(slot.new_task, why) for slot in slots if slot.new_task is not None and (why := self._failure(slot))]
        too_many = len(failed) > self.policy.failure_ratio_max * self.desired
        overdue = any(
            is_readiness_overdue(self.view, record, declared, self.rollout.failures_count_from) for record, _ in failed
        )
        if failed and (too_many or overdue):
            shown = "; ".join(
                f"{self.view.node_name(record.task.node)}: task {record.id} {why}"
                for record, why in failed[:FAILURES_SHOWN_MAX]
            )
            shown += _diagnosis_suffix(record for record, _ in failed)
            what = "task" if len(failed) == 1 else "tasks"
            self._fail(f"{len(failed)} new {what} of {self.desired} failed: {shown}")
        elif (verdict := self._canary_verdict()).has_failed:
            self._fail(verdict.blocking_reason)

    def _describe_crash_loop(self, slots: Collection[ReplicaSlot]) -> str:
        """Describe a crash loop for which the revision is to blame; empty if there is none."""
        looping = [
            record for slot in slots if (record := slot.new_task) and record.status and record.status.crash_looping
        ]
        is_young = self.view.now < self.rollout.started_at + CRASH_LOOP_PROBATION_S
        if not is_young or len(looping) <= self.policy.failure_ratio_max * self.desired:
            return ""
        first = (
            f"{self.view.node_name(looping[0].task.node)}: "
            f"task {looping[0].id} {rollout.describe_task_failure(looping[0])}"
        )
        first += _diagnosis_suffix(looping)
        return f"{len(looping)} of {self.desired} tasks are in a crash loop: {first}"

    def _failure(self, slot: ReplicaSlot) -> str:
        new_task, declared = slot.new_task, self.service.value.spec.rollout
        assert new_task is not None
        if new_task.succeeded and any(old.readiness is TaskReadiness.READY for old in slot.outdated):
            grace_ends_at = (
                max(new_task.task.created_at, self.rollout.failures_count_from) + declared.failure_grace_period_s
            )
            self.view.schedule_reconcile(grace_ends_at)
            if self.view.now >= grace_ends_at:
                return "has exited, while the task that it should replace is still serving"
        if new_task.status is not None and new_task.status.early_crashes and self._is_crash_conclusive(new_task):
            code = new_task.status.exit_code
            return f"exited{'' if code is None else f' with status {code}'} within its observation window"
        return rollout_failure_reason(self.view, new_task, declared, self.rollout.failures_count_from)

    def _is_crash_conclusive(self, record: TaskRecord) -> bool:
        """Return whether a single crash in the task's observation window fails it.

        Programs often crash because they start before their dependencies. That is likely in a first deploy, and while
        a dependency is replaced. Such a task gets further attempts, and must still pass a whole window.
        """
        since = max(self.rollout.started_at, self.rollout.failures_count_from)
        if self.rollout.rollback or record.task.created_at < since or self._target() is None:
            return False
        service = self.service.value
        servers = service.spec.depends_on.keys() - init_dependencies(service.spec)
        tasks = (other.task for name in servers for other in self.view.tasks_of(service_id(service.stack, name)))
        return all(max(task.created_at, task.stopped_at) < self.rollout.started_at for task in tasks)

    def fail_if_stalled(self, why: str) -> None:
        """Fail a blocked rollout that has made no progress for a task's whole deadline."""
        nodes = self.view.up_nodes()
        if not self._can_fail or any(node.observed is None or node.observed.facts is None for node in nodes):
            return  # a node that has not reported yet may have capacity
        image = self.service.value.spec.template.image
        own_nodes = {record.task.node for record in self.view.tasks_of(self.service.value.id)}
        if any(node.observed and node.observed.id in own_nodes and node.observed.find_pull(image) for node in nodes):
            return  # the node fails a pull that stalls
        timestamps = [self.rollout.started_at, self.rollout.failures_count_from, self.rollout.step_reached_at]
        for other in self.view.tasks_of(self.service.value.id):
            timestamps += [other.task.stopped_at, task_changed_at(self.view, other)]
        deadline_s = self.service.value.spec.rollout.deadline_s
        stalled_at = max(timestamps) + self.policy.batch_monitor_s + self.policy.delay_s + deadline_s
        self.view.schedule_reconcile(stalled_at)
        if self.view.now >= stalled_at and (self._target() or self.policy.failure_action is FailureAction.PAUSE):
            self._fail(f"no progress for {deadline_s:g} s: {why}")

    def fail_permanently(self, why: str) -> None:
        """Fail the rollout because a dependency can never be met, unless its policy is to continue."""
        if self._can_fail:
            self._fail(why)

    def _fail(self, why: str) -> None:
        target = self._target()
        if self.policy.failure_action is FailureAction.PAUSE or (target is None and self._fails_its_stack()):
            self._pause(why)
        elif target is None:
            self.message = f"{why}; there is no healthy revision to roll back to"
        else:
            self._roll_back(target, why)

    def _pause(self, why: str) -> None:
        self._change(state=RolloutState.PAUSED, is_paused_manually=False, reason=why[:REASON_CHARS_MAX])

    def _fails_its_stack(self) -> bool:
        """Return whether a new service's failure is that of a deploy which can be rolled back as a whole."""
        state, service = self.view.state, self.service.value
        stored = state.current_stack_revision(service.stack)
        if (
            stored is None
            or stored.value.rollback_to
            or stored.value.changed.get(service.spec.name) != service.revision
        ):
            return False
        # It may crash until its servers are up.
        servers = service.spec.depends_on.keys() - init_dependencies(service.spec)
        rollouts = filter(None, (state.rollouts.get(service_id(service.stack, name)) for name in servers))
        is_early = any(rollout.value.state is RolloutState.RUNNING for rollout in rollouts)
        return not is_early and state.last_healthy_stack_revision(service.stack, stored.value.number) is not None

    def _target(self) -> Revision | None:
        """Return the revision to roll back to."""
        service = self.service.value
        return self.view.state.last_healthy_revision(service.id, service.revision)

    def _roll_back(self, target: Revision, why: str) -> None:
        if self._may_have_upgraded_files(target):
            self._pause(f"its old image is not started again, because the new one may have converted its files; {why}")
            return
        try:
            self.rollback_transaction = revision_history.build_rollback(
                self.view.state, self.service, target.number, self.view.now, why, Initiator.CLUSTER, keep_replicas=False
            )
        except AdmissionError as refused:
            self._pause(f"it cannot roll back to revision {target.number}, {refused}; it has failed: {why}")
        else:
            self.message = f"revision {self.rollout.number} is rolled back: {why}"

    # Completion and persistence

    def mark_done_if_complete(self, slots: Collection[ReplicaSlot], context: RolloutContext) -> None:
        """Mark the rollout as done if every slot holds only an available new task."""
        settled = rollout.available_new_tasks(self.view, slots, context.policy)
        self.has_available_task = bool(settled)
        self.has_recovered = sum(not (task.status and task.status.crash_looping) for task in settled) >= self.desired
        is_complete = len(settled) == len(slots) >= self.desired and not any(slot.outdated for slot in slots)
        # A canary analysis can still fail the rollout when every slot has been updated.
        if self.rollout.state is not RolloutState.DONE and is_complete and self._analysis is None:
            self._change(state=RolloutState.DONE, serving=NO_REVISION)
            self.message = ""

    def _change(self, **changes: FieldOf[Rollout]) -> None:
        self.rollout = self.rollout.model_copy(update=changes)

    def _image_digests(self) -> dict[str, str]:
        """Pin the image, per architecture, to the digest that the first task pulled.

        A compromised worker could report any digest, so a second node must agree unless that worker runs all of the
        service's tasks.
        """
        service = self.service.value
        digests = revision_history.image_digests(self.view.state, service.id, service.revision)
        tasks = self.view.tasks_of(service.id)
        witnesses: dict[tuple[str, str], set[NodeId]] = {}
        needed = min(2, len({other.task.node for other in tasks}))
        for record in tasks:
            if record.status and record.status.image_digest and record.task.revision == service.revision:
                if record.node is None or record.node.observed is None or (facts := record.node.observed.facts) is None:
                    continue
                agreeing = witnesses.setdefault((facts.architecture, record.status.image_digest), set())
                agreeing.add(record.task.node)
                if not record.node.node.is_worker or len(agreeing) >= needed:
                    digests.setdefault(facts.architecture, record.status.image_digest)
        return digests

    def describe(self) -> str:
        """Describe the rollout's state for the event stream."""
        what = f"the rollout of revision {self.rollout.number}"
        if self.rollback_transaction is not None:
            return f"{self.service.value.id}: {what} has failed and is rolled back"
        return f"{self.service.value.id}: {what} is {self.rollout.state}"

    def to_transaction(self) -> Transaction | None:
        """Return the transaction that stores the rollout's changes, or None if there are none."""
        if self.rollback_transaction is not None:
            return self.rollback_transaction
        state, service = self.view.state, self.service.value
        stored = state.rollouts.get(service.id)
        # The verdict is about this version of the service, so a deploy in the meantime must void it.
        step = Transaction((self.service.unchanged_precondition,), ())
        is_healthy = self.rollout.state is RolloutState.DONE and self.has_available_task
        if stored is None or stored.value.number != self.rollout.number:
            outcome = RevisionOutcome.HEALTHY if is_healthy else RevisionOutcome.ROLLING
            return step.merge(revision_history.record_rollout_start(state, service, self.rollout, outcome))
        if self.rollout != stored.value:
            step = step.merge(build_write(self.rollout, stored))
        changes: dict[str, object] = {"spec": service.spec, "image_digests": self._image_digests()}
        history = revision_history.revisions_of(state, service.id)
        recorded = history.get(self.rollout.number)
        before = recorded.value.outcome if recorded else None
        if self.rollout.state is RolloutState.DONE and self.crash_loop:
            if before is not RevisionOutcome.FAILED:  # the description changes with every restart
                changes |= {"outcome": RevisionOutcome.FAILED, "reason": self.crash_loop[:REASON_CHARS_MAX]}
        elif before is RevisionOutcome.FAILED:
            if is_healthy and self.has_recovered:
                changes |= {"outcome": RevisionOutcome.HEALTHY, "reason": self.rollout.reason}
        elif is_healthy and before is not RevisionOutcome.HEALTHY:
            changes["baseline"] = revision_history.capture_healthy_baseline(state, service, self.view.now)
            changes["outcome"] = RevisionOutcome.HEALTHY
        step = step.merge(revision_history.update_revision(history, self.rollout.number, changes))
        return step if step.operations else None


def _diagnosis_suffix(failed: Iterable[TaskRecord]) -> str:
    """Return a message suffix with the failure cause that a node diagnosed, if any."""
    return next(
        (f"; {record.status.failure_summary}" for record in failed if record.status and record.status.failure_summary),
        "",
    )


def _as_declared(rollout: Rollout, service: Service) -> Rollout:
    """Continue an unswitched blue-green rollout as a normal one if the service is no longer blue-green."""
    if service.spec.rollout.blue_green or rollout.serving in (NO_REVISION, rollout.revision):
        return rollout
    return rollout.model_copy(update={"serving": NO_REVISION})


def _after_clock_jump(rollout: Rollout, leapt_at: float) -> Rollout:
    """Restart deadlines and the canary hold after a clock jump. This is stored for the next leader."""
    if rollout.state is not RolloutState.RUNNING or leapt_at <= max(rollout.started_at, rollout.failures_count_from):
        return rollout
    return rollout.model_copy(
        update={"failures_count_from": leapt_at, "step_reached_at": rollout.step_reached_at and leapt_at}
    )
