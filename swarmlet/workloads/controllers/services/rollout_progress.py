"""The rollout state machine: start, canary steps, blue-green switch, failure and completion.

- A rollout starts when the service's revision differs from that of its stored rollout, whose revision is then closed.
- It fails when the share of failed new tasks exceeds the policy, or a task or the whole rollout misses its deadline.
  The judge (`convergence`) decides for each task. A paused rollout is not evaluated.
- A failed rollout that a deployment has begun only pauses, and the deployment rolls the stack back. Any other one
  returns to the last healthy revision by itself, if its policy says so. A rollback is never rolled back.
- One crash in the observation window fails a new task, unless starting too early could explain it.
- A crash loop within `CRASH_LOOP_BLAME_PERIOD_S` of a finished rollout's start marks its revision as failed until the
  tasks recover. It stays the target of later rollbacks, unless `on_crash_loop: rollback` rolls it back.
- Canary: the current step limits the updated slots. It is reached when they are all available, and ends after its hold
  time or on manual promotion. With `canary_analysis`, each step must also pass that, even at 100 %.
- Blue-green: traffic stays with the old revision until every new task is available.
- A service that writes to a volume is always updated stop-first, and never blue-green.
- The cluster never returns a database to an earlier image by itself once the new one has run (`upgraded_data`).
- Nor does it return one service to a password that the database may no longer take (`login_changes`).
- A rollout is done when every slot holds only an available new task.
"""

import math
from collections.abc import Collection, Iterable

from msgspec import Struct
from msgspec.structs import replace

from swarmlet.model.clone_purposes import ClonePurpose
from swarmlet.model.deployments import DeploymentStatus
from swarmlet.model.frozen import FieldOf
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import Service
from swarmlet.model.observed import ObservedState
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.revisions import NO_REVISION, REASON_CHARS_MAX, Revision, RevisionOutcome, Rollout, RolloutState
from swarmlet.model.service.rollout import FailureAction, RolloutPolicy, UpdateOrder, UpdatePolicy, compute_max_surge
from swarmlet.model.spec import CrashLoopAction, ServiceMode
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.workloads.admission import AdmissionError, Initiator
from swarmlet.workloads.controllers.changes.clock_skew import task_changed_at
from swarmlet.workloads.controllers.convergence import (
    awaits_stack_rollback,
    choose_failure_action,
    describe_task_failure,
    is_undone_by_deployment,
    list_running_dependencies,
    sum_declared_waits_s,
)
from swarmlet.workloads.controllers.services import kept_containers, login_changes, revision_history, rollout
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
"""How many failed tasks a failure message lists."""
CRASH_LOOP_BLAME_PERIOD_S = 3600.0
"""How long after a rollout's start a crash loop is blamed on the new revision. Later ones rarely are its fault."""


class _TaskFailure(Struct, frozen=True):
    """A new task that counts as failed."""

    record: TaskRecord
    reason: str


class RolloutProgress(Struct):
    """The state of one service's rollout as it advances during a reconcile pass."""

    view: ClusterView
    service: Versioned[Service]
    desired_replicas: int
    """The slots that the rollout must fill. Those that lack room whatever the release are left out."""
    rollout: Rollout
    """The rollout record as it will be after this pass."""
    rollback_transaction: Transaction | None = None
    """The transaction that rolls the service back, if the rollout has failed. The pass then makes no other change."""
    message: str = ""
    """A human-readable reason why the rollout is blocked."""
    has_available_task: bool = False
    """Whether a task of the new revision is available. Without one, a finished rollout does not prove it healthy."""
    has_recovered: bool = False
    """Whether every slot (replica) has an available task that is not in a crash loop."""
    crash_loop_description: str = ""
    """A description of the revision's crash loop, if it has one."""

    @classmethod
    def load_or_start(cls, view: ClusterView, service: Versioned[Service], desired_replicas: int) -> "RolloutProgress":
        """Load the service's rollout, or start a new one if its revision has changed."""
        stored = view.state.rollouts.get(service.value.id)
        if stored is None or stored.value.revision != service.value.revision:
            current_rollout = revision_history.new_rollout(view.state, service.value, view.now)
        else:
            current_rollout = _end_blue_green_if_disabled(stored.value, service.value)
            current_rollout = _restart_timers_after_clock_jump(current_rollout, view.clock_jumped_at)

        # A blue-green rollout runs both revisions at once, which would put two writers on one volume. So a service that
        # writes to a volume gets a normal rollout. Only blue-green sets `serving`, the revision that has the traffic.
        is_blue_green = current_rollout.serving != NO_REVISION
        if is_blue_green and service.value.id in view.volumes.writers:
            current_rollout = current_rollout.model_copy(update={"serving": NO_REVISION})
        return cls(view, service, desired_replicas, current_rollout)

    @property
    def _rollout_policy(self) -> RolloutPolicy:
        """The declared rollout policy, except that a volume's old writer always stops before the new one starts."""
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
        """The update or rollback policy in effect."""
        return self._rollout_policy.effective_update_policy(self._is_rolling_back)

    @property
    def is_being_undone(self) -> bool:
        """Whether the service is about to go back, by itself or with its stack."""
        is_left_to_deployment = awaits_stack_rollback(self.view.state, self.service.value, self.rollout)
        return self.rollback_transaction is not None or is_left_to_deployment

    @property
    def _can_fail(self) -> bool:
        """Whether a failure would pause or roll back the rollout, rather than being ignored."""
        return self.rollout.state is RolloutState.RUNNING and self.policy.failure_action is not FailureAction.CONTINUE

    @property
    def _canary_analysis(self) -> CanaryAnalysisRun | None:
        """The current canary analysis; None for a service without replicas, which gets no requests."""
        if not self.desired_replicas:
            return None
        return CanaryAnalysisRun.for_current_step(self.view.state, self.service.value, self.rollout)

    def _canary_verdict(self) -> CanaryVerdict:
        """Return the result of the current canary analysis. Without an analysis, the result is a pass."""
        analysis = self._canary_analysis
        if analysis is None:
            return CanaryVerdict()
        return analysis.verdict(node.observed for node in self.view.nodes.values() if node.observed is not None)

    def advance(self, slots: Collection[ReplicaSlot]) -> RolloutContext:
        """Advance the canary step or blue-green switch, and return the rollout's current parameters.

        Each slot holds the tasks of one replica.
        """
        context = self._build_context(slots)
        if context.is_halted:
            self.report_pause()
            return context

        # Blue-green: switch the traffic once every replica has a new task that is available (ready and stable).
        if context.awaits_blue_green_switch:
            available_tasks = rollout.available_new_tasks(self.view, slots, context.policy)
            if len(available_tasks) == len(slots) and len(slots) >= self.desired_replicas:
                self._update_rollout(serving=context.revision)
                # Start over, because the context was built before the switch.
                return self.advance(slots)
        return self._advance_canary(context, slots)

    def report_pause(self) -> None:
        """Set `message` if the rollout is paused."""
        if self.rollout.state is RolloutState.PAUSED:
            self.message = f"the rollout is paused: {self.rollout.reason}".removesuffix(": ")

    def _build_context(self, slots: Collection[ReplicaSlot]) -> RolloutContext:
        """Combine the policy, the stored rollout and the tasks' failures into the rollout's current parameters."""
        is_done = self.rollout.state is RolloutState.DONE
        last_healthy = None
        # While the new revision is unproven, the tasks of failed nodes may be replaced with the last healthy revision.
        # Not so during a rollback: the last healthy revision could be the one that is being rolled back.
        if not is_done and not self.rollout.rollback and self._may_fall_back():
            last_healthy = revision_history.service_at_last_healthy(self.view.state, self.service.value)

        failures = [] if is_done else self._list_failures(slots)
        policy = self.policy
        if self._restarts_containers(slots):
            policy = policy.model_copy(update={"order": UpdateOrder.STOP_FIRST})
        return RolloutContext(
            revision=self.service.value.revision,
            policy=policy,
            desired_replicas=self.desired_replicas,
            parallelism=policy.max_parallel_updates(self.desired_replicas),
            surge_max=compute_max_surge(self._rollout_policy, self.desired_replicas, is_rollback=self._is_rolling_back),
            is_halted=self.rollout.state is RolloutState.PAUSED,
            is_blue_green=self.rollout.serving != NO_REVISION,  # only a blue-green rollout sets a serving revision
            serving_revision=self.rollout.serving,
            last_healthy_service=last_healthy,
            failed_task_ids=frozenset(failure.record.id for failure in failures),
            has_next_batch=any(not slot.updated for slot in slots),
        )

    def _restarts_containers(self, slots: Collection[ReplicaSlot]) -> bool:
        """Return whether the new revision can run in the old tasks' containers, which must stop for that.

        That is so after a secret's rotation, a linked service's change or a rolling restart that keeps containers. A
        service that allows no unavailable replica gets new containers instead.
        """
        service = self.service.value
        old_tasks = []
        for slot in slots:
            old_tasks += [record.task for record in slot.outdated if record.task.revision != service.revision]
        if not old_tasks or not kept_containers.can_resume_tasks(self.view.state):
            return False
        if not service.spec.max_unavailable.count_for(self.desired_replicas):
            return False
        task_by_revision = {task.revision: task for task in old_tasks}
        return all(kept_containers.can_run_in_container(task, service) for task in task_by_revision.values())

    def _may_fall_back(self) -> bool:
        """Return whether lost tasks may be replaced with the last healthy revision during the rollout."""
        if is_init_service(self.service.value.spec):
            # An init service is typically a migration, and running an older migration would not undo a newer one.
            return False
        deployment = self.view.state.current_deployment(self.service.value.stack)
        if deployment is not None and deployment.value.avoids_overlap and deployment.value.has_started:
            return False  # the old code is known to fail on the new data
        target = self._rollback_target()
        if target is None:
            return True
        return not (self._may_have_upgraded_files(target) or self._may_be_restored() or self._has_later_login(target))

    def _has_later_login(self, target: Revision) -> bool:
        """Return whether `target` has a password that its database may no longer take."""
        state = self.view.state
        service = self.service.value
        # A deployment goes back as a whole, and `login_changes` then decides for all its services.
        if login_changes.has_new_login(state, service, target.started_at):
            return True
        if not login_changes.has_rotated_login(state, service, target.started_at):
            return False
        statuses = [
            record.status for record in self.view.tasks_of(service.id) if record.task.revision == service.revision
        ]
        return not any(map(login_changes.is_refused, statuses))

    def _may_be_restored(self) -> bool:
        """Return whether the stack may return to its snapshot if this revision fails. Old code must then wait."""
        service = self.service.value
        stored = self.view.state.current_deployment(service.stack)
        if stored is None or not stored.value.is_quiescent or stored.value.status is DeploymentStatus.HEALTHY:
            return False
        is_deployed_revision = stored.value.changed.get(service.spec.name) == service.revision
        has_target = self.view.state.last_healthy_deployment(stored.value) is not None
        is_undone_on_failure = has_target and self.policy.failure_action is FailureAction.ROLLBACK
        return is_deployed_revision and is_undone_on_failure and self.rollout.state is not RolloutState.DONE

    def _endangers_old_code(self) -> bool:
        """Return whether the revision belongs to a deployment whose data the earlier one is likely to misread."""
        service = self.service.value
        stored = self.view.state.current_deployment(service.stack)
        if stored is None or not stored.value.has_started:
            return False
        return stored.value.endangers_old_code and stored.value.changed.get(service.spec.name) == service.revision

    def _may_have_upgraded_files(self, target: Revision) -> bool:
        """Return whether the service's files may now be in a format that is too new for `target`'s image."""
        observed = ObservedState({id_: node.observed for id_, node in self.view.nodes.items() if node.observed})
        return may_have_upgraded_files(self.view.state, observed, self.service.value, target.spec.template)

    def _advance_canary(self, context: RolloutContext, slots: Collection[ReplicaSlot]) -> RolloutContext:
        """Move past completed canary steps, and return `context` with the current step's limit on updated replicas.

        A step is the percentage of the replicas (slots) that run the new revision. It is completed once it has been
        reached, has lasted for the canary's hold time, and has passed the analysis of its requests, if there is one.
        """
        canary = self.service.value.spec.rollout.canary
        if canary is None or self.rollout.rollback or self.rollout.state is RolloutState.DONE:
            return context
        while self.rollout.step < len(canary.steps):
            percent = canary.steps[self.rollout.step]
            canary_slots_max = math.ceil(self.desired_replicas * percent / 100)
            step_context = replace(context, canary_slots_max=canary_slots_max)

            # The step counts as reached only while its percentage of the replicas has an available new task. At other
            # times `step_reached_at` is 0.
            available_tasks = rollout.available_new_tasks(self.view, slots, context.policy)
            if len(available_tasks) < canary_slots_max:
                if self.rollout.step_reached_at:
                    self._update_rollout(step_reached_at=0.0)
                return step_context
            if not self.rollout.step_reached_at:
                self._update_rollout(step_reached_at=self.view.now)

            # Without a hold time, only a manual promotion ends the step.
            if canary.hold_s is None:
                # Ask for a promotion only if something still depends on it: an analysis, or old tasks to replace.
                needs_promotion = self._canary_analysis is not None or any(slot.outdated for slot in slots)
                if needs_promotion:
                    self.message = f"the rollout waits at {percent} % until it is resumed"
                return step_context

            # The step must last for its hold time. A task that becomes ready again restarts that time, so that a canary
            # which alternates between ready and unready does not pass.
            hold_started_at = self.rollout.step_reached_at
            for record in available_tasks:
                hold_started_at = max(hold_started_at, task_changed_at(self.view, record))
            hold_ends_at = hold_started_at + canary.hold_s
            self.view.schedule_reconcile(hold_ends_at)
            if self.view.now < hold_ends_at:
                return step_context

            # Finally, the canary's error rate and latency must be within the limits.
            if blocking_reason := self._canary_verdict().blocking_reason:
                self.message = f"the rollout waits at {percent} %: {blocking_reason}"
                return step_context
            self._update_rollout(step=self.rollout.step + 1, step_reached_at=0.0, failures_count_from=self.view.now)
        return context

    # Failure

    def check_for_failure(self, slots: Collection[ReplicaSlot]) -> None:
        """Check for failure, and pause or roll back if needed. Call it before any task is changed."""
        # With `on_crash_loop: rollback`, a crash loop rolls the revision back even if its rollout has finished.
        self.crash_loop_description = self._describe_crash_loop(slots)
        wants_rollback = self.service.value.spec.template.restart.on_crash_loop is CrashLoopAction.ROLLBACK
        may_roll_back = not self.rollout.rollback and self.rollout.state is not RolloutState.PAUSED
        if self.crash_loop_description and wants_rollback and may_roll_back:
            target = self._rollback_target()
            if target is not None:
                # A deployment undoes only those paused rollouts whose policy is to roll back.
                has_policy = self._can_fail and self.policy.failure_action is FailureAction.ROLLBACK
                is_left = has_policy and is_undone_by_deployment(self.view.state, self.service.value)
                reason = f"{self.crash_loop_description} (on_crash_loop: rollback)"
                self._go_back(target, reason, is_left_to_deployment=is_left)
                return
        if not self._can_fail:
            return

        if self._excludes_all_nodes(slots):
            self._fail("no node matches its placement, so all its tasks would stop")
            return

        new_statuses = [slot.new_task.status for slot in slots if slot.new_task is not None]
        if any(status is not None and status.is_engine_damaged for status in new_statuses):
            self._wait_for_repair()

        # The policy tolerates a ratio of failed tasks. But the rollout cannot finish while any new task is unready, so
        # even a tolerated task fails the rollout once it has missed its readiness deadline.
        failures = self._list_failures(slots)
        exceeds_ratio = len(failures) > self.policy.failure_ratio_max * self.desired_replicas
        declared_policy = self.service.value.spec.rollout
        is_overdue = any(
            is_readiness_overdue(self.view, failure.record, declared_policy, self.rollout.failures_count_from)
            for failure in failures
        )
        if failures and (exceeds_ratio or is_overdue):
            self._fail(self._describe_failures(failures))
            return

        verdict = self._canary_verdict()
        if verdict.has_failed:
            self._fail(verdict.blocking_reason)
        elif reason := self._describe_unsteady_canary(slots, verdict):
            self._fail(reason)

    def _describe_unsteady_canary(self, slots: Collection[ReplicaSlot], verdict: CanaryVerdict) -> str:
        """Describe a canary task that has kept restarting its step's hold time; empty if there is none."""
        spec = self.service.value.spec
        canary = spec.rollout.canary
        if canary is None or self.rollout.rollback or self.rollout.step >= len(canary.steps):
            return ""
        # A step that waits for a person or for requests may be of any age, so its age proves nothing.
        if canary.hold_s is None or verdict.blocking_reason:
            return ""

        new_tasks = [slot.new_task for slot in slots if slot.new_task is not None]
        counted_from = max(self.rollout.started_at, self.rollout.failures_count_from)
        for record in new_tasks:
            if record.status is None or record.status.never_ready or record.node is None:
                return ""  # the step is still starting, and each task has its own deadline for that
            counted_from = max(counted_from, record.task.created_at + record.status.pull_s)
            counted_from = max(counted_from, record.node.node.status_since)

        # The step would have ended by then, had its tasks stayed ready for one hold time.
        overdue_at = counted_from + spec.rollout.deadline_s + sum_declared_waits_s(spec)
        for record in new_tasks:
            # After a wait for requests, an earlier lapse may be the only one. A further lapse is needed then.
            has_lapsed = canary.analysis is None or record.readiness is TaskReadiness.UNREADY
            if has_lapsed and task_changed_at(self.view, record) > overdue_at:
                node_name = self.view.node_name(record.task.node)
                return f"{node_name}: task {record.id} does not stay ready for the canary's hold of {canary.hold_s:g} s"
        return ""

    def _excludes_all_nodes(self, slots: Collection[ReplicaSlot]) -> bool:
        """Return whether a global service has old tasks, but no node that its new placement allows."""
        spec = self.service.value.spec
        if spec.mode is not ServiceMode.GLOBAL or self.desired_replicas or self._rollback_target() is None:
            return False
        nodes = [slot.best_task.task.node for slot in slots if slot.outdated]
        return any(self.view.eligibility.ineligibility_reason(spec, node) for node in nodes)

    def _list_failures(self, slots: Collection[ReplicaSlot]) -> list[_TaskFailure]:
        """Return the tasks of the new revision that count as failed, each with the reason."""
        failures = []
        for slot in slots:
            new_task = slot.new_task
            if new_task is None:
                continue
            if reason := self._new_task_failure(slot, new_task):
                failures.append(_TaskFailure(new_task, reason))
        return failures

    def _describe_failures(self, failures: list[_TaskFailure]) -> str:
        """Return a message with the number of failed tasks, a few examples and any diagnosed cause."""
        examples = []
        for failure in failures[:FAILURES_SHOWN_MAX]:
            node_name = self.view.node_name(failure.record.task.node)
            examples.append(f"{node_name}: task {failure.record.id} {failure.reason}")
        diagnosis = _diagnosis_suffix(failure.record for failure in failures)
        noun = "task" if len(failures) == 1 else "tasks"
        return f"{len(failures)} new {noun} of {self.desired_replicas} failed: {'; '.join(examples)}{diagnosis}"

    def _describe_crash_loop(self, slots: Collection[ReplicaSlot]) -> str:
        """Describe a crash loop for which the revision is to blame; empty if there is none."""
        looping_tasks = []
        for slot in slots:
            record = slot.new_task
            if record and record.status and record.status.crash_looping:
                looping_tasks.append(record)

        is_revision_recent = self.view.now < self.rollout.started_at + CRASH_LOOP_BLAME_PERIOD_S
        tolerated_count = self.policy.failure_ratio_max * self.desired_replicas
        if not is_revision_recent or len(looping_tasks) <= tolerated_count:
            return ""

        first = looping_tasks[0]
        example = f"{self.view.node_name(first.task.node)}: task {first.id} {describe_task_failure(first.status)}"
        diagnosis = _diagnosis_suffix(looping_tasks)
        return f"{len(looping_tasks)} of {self.desired_replicas} tasks are in a crash loop: {example}{diagnosis}"

    def _new_task_failure(self, slot: ReplicaSlot, new_task: TaskRecord) -> str:
        """Return why the slot's new task counts as failed; empty if it does not."""
        declared_policy = self.service.value.spec.rollout

        # Even an exit with status 0 is a failure if the new task was meant to replace a task that is still serving.
        if new_task.succeeded and any(old.readiness is TaskReadiness.READY for old in slot.outdated):
            counted_from = max(new_task.task.created_at, self.rollout.failures_count_from)
            grace_ends_at = counted_from + declared_policy.failure_grace_period_s
            self.view.schedule_reconcile(grace_ends_at)
            if self.view.now >= grace_ends_at:
                return "has exited, while the task that it should replace is still serving"
        # If that task has stopped first, nothing serves by now, and the rollout would count as done.
        if new_task.succeeded and not slot.outdated and self._has_stopped_a_server():
            return "has exited, but the task that it replaces was still running"

        # `early_crashes` counts crashes in the observation window, the period in which a node watches a new task.
        status = new_task.status
        if status is not None and status.early_crashes and self._is_single_crash_a_failure(new_task):
            with_status = "" if status.exit_code is None else f" with status {status.exit_code}"
            return f"exited{with_status} within its observation window"
        return rollout_failure_reason(self.view, new_task, declared_policy, self.rollout.failures_count_from)

    def _has_stopped_a_server(self) -> bool:
        """Return whether this update has stopped a task of the last healthy revision that had not ended by itself."""
        service = self.service.value
        target = self._rollback_target()
        if target is None or self.rollout.rollback or is_init_service(service.spec):
            return False
        for record in self.view.tasks_of(service.id):
            task = record.task
            was_replaced = task.revision == target.revision and task.stopped_at >= self.rollout.started_at
            if was_replaced and task.final_exit_code is None:
                return True
        return False

    def _is_single_crash_a_failure(self, record: TaskRecord) -> bool:
        """Return whether one crash during the task's observation window is enough to count the task as failed.

        Programs often crash only because they start before their dependencies are up. That is likely in a first deploy,
        and while a dependency is being replaced. In those cases the task gets further attempts.
        """
        # The strict rule is only for a new revision, and for tasks created since its rollout began or was resumed.
        counted_from = max(self.rollout.started_at, self.rollout.failures_count_from)
        predates_start_or_resume = record.task.created_at < counted_from
        if self.rollout.rollback or predates_start_or_resume:
            return False
        if self._rollback_target() is None:
            return False  # no earlier revision was healthy, as in a first deploy

        # Check whether a task of any dependency was started or stopped during this rollout.
        for dependency_id in list_running_dependencies(self.service.value):
            for dependency_task in self.view.tasks_of(dependency_id):
                last_change_at = max(dependency_task.task.created_at, dependency_task.task.stopped_at)
                if last_change_at >= self.rollout.started_at:
                    return False
        return True

    def _wait_for_repair(self) -> None:
        """Keep the deadline from passing while a damaged node holds up the rollout. Call this in every such pass.

        A damaged node says nothing about the release. Only in an outage is the previous revision worth a try.
        """
        tasks = self.view.tasks_of(self.service.value.id)
        if not self._can_fail or not any(record.readiness is TaskReadiness.READY for record in tasks):
            return
        # Restarting the timers halfway takes few writes, and leaves the tasks time to start after the repair.
        half_deadline_s = self.service.value.spec.rollout.deadline_s / 2
        counted_from = max(self.rollout.started_at, self.rollout.failures_count_from)
        if self.view.now >= counted_from + half_deadline_s:
            counted_from = self.view.now
            self._update_rollout(failures_count_from=counted_from)
        self.view.schedule_reconcile(counted_from + half_deadline_s)

    def fail_if_stalled(self, reason: str) -> None:
        """Fail a blocked rollout that has made no progress for a task's whole deadline."""
        # A paused rollback would leave both releases serving, even after the obstacle has gone.
        if not self._can_fail or self._is_rolling_back:
            return
        service = self.service.value
        tasks = self.view.tasks_of(service.id)

        # Do not fail the rollout while a node may still unblock it.
        nodes_with_tasks = {record.task.node for record in tasks}
        for node in self.view.up_nodes():
            observed = node.observed
            if observed is None or observed.facts is None:
                return  # a node that has not reported yet may have capacity
            if observed.id in nodes_with_tasks and observed.find_pull(service.spec.template.image):
                return  # the image is being pulled, and the node itself fails a pull that stalls
            is_damaged = node.is_damaged_for(service.spec.template)
            if is_damaged and not self.view.eligibility.ineligibility_reason(service.spec, observed.id):
                self._wait_for_repair()

        # Any step of the rollout and any change of a task counts as progress.
        last_progress_at = max(self.rollout.started_at, self.rollout.failures_count_from, self.rollout.step_reached_at)
        for record in tasks:
            last_progress_at = max(last_progress_at, record.task.stopped_at, task_changed_at(self.view, record))
            if record.node is not None:  # a node that reboots gets the whole deadline
                last_progress_at = max(last_progress_at, record.node.node.status_since)

        # The configured wait between two batches is added to the deadline, because it is intended.
        deadline_s = service.spec.rollout.deadline_s
        stalled_at = last_progress_at + self.policy.batch_monitor_s + self.policy.delay_s + deadline_s
        self.view.schedule_reconcile(stalled_at)
        if self.view.now < stalled_at:
            return
        # Without a revision to roll back to or a policy to pause, the rollout keeps waiting.
        if self._rollback_target() or self.policy.failure_action is FailureAction.PAUSE:
            self._fail(f"no progress for {deadline_s:g} s: {reason}")

    def fail_permanently(self, reason: str) -> None:
        """Fail the rollout for a cause that waiting will not fix, unless its policy is to continue after failures."""
        if self._can_fail:
            self._fail(reason)

    def _fail(self, reason: str) -> None:
        """Pause the failed rollout or roll it back. If neither applies, it continues and only reports the failure."""
        action = choose_failure_action(self.view.state, self.service.value, self.rollout)
        target = self._rollback_target()
        if action is FailureAction.CONTINUE:
            self.message = f"{reason}; there is no healthy revision to roll back to"
        elif self.policy.failure_action is FailureAction.PAUSE or target is None:
            self._pause(reason)
        else:
            self._go_back(target, reason, is_left_to_deployment=action is FailureAction.PAUSE)

    def _pause(self, reason: str) -> None:
        self._update_rollout(state=RolloutState.PAUSED, is_paused_manually=False, reason=reason[:REASON_CHARS_MAX])

    def _rollback_target(self) -> Revision | None:
        """Return the service's last healthy revision other than the current one, or None."""
        service = self.service.value
        return self.view.state.last_healthy_revision(service.id, service.revision)

    def _go_back(self, target: Revision, reason: str, *, is_left_to_deployment: bool) -> None:
        """Prepare the rollback to `target`, or pause if that is unsafe, refused, or the business of a deployment."""
        if self.view.state.purpose_of(self.service.value.stack) is ClonePurpose.REHEARSAL:
            self._pause(reason)  # the failed tasks stay, so that they can be examined
            return
        if self._may_be_restored():
            self._pause(reason)  # the deployment goes back as a whole, with its data if that loses nothing
            return
        if self._has_later_login(target):
            self._pause(reason)
            return
        if self._may_have_upgraded_files(target):
            self._pause(
                f"its old image is not started again, because the new one may have converted its files; {reason}"
            )
            return
        if is_left_to_deployment or self._endangers_old_code():
            self._pause(reason)
            return
        try:
            self.rollback_transaction = revision_history.build_rollback(
                self.view.state,
                self.service,
                target.number,
                self.view.now,
                reason,
                Initiator.CLUSTER,
                keep_replicas=False,
            )
        except AdmissionError as refused:
            self._pause(f"it cannot roll back to revision {target.number}, {refused}; it has failed: {reason}")
        else:
            self.message = f"revision {self.rollout.number} is rolled back: {reason}"

    # Completion and persistence

    def mark_done_if_complete(self, slots: Collection[ReplicaSlot], context: RolloutContext) -> None:
        """Mark the rollout as done if every slot (replica) has an available new task, and no old one."""
        available_tasks = rollout.available_new_tasks(self.view, slots, context.policy)
        # A server that has exited with status 0 has not recovered from the failure that this was.
        if self.rollout.is_paused_by_failure:
            template = self.service.value.spec.template
            has_ports = bool(template.published_ports or template.ingress_ports)
            exited_ids = {task.id for task in available_tasks if task.succeeded}
            failed_ids = exited_ids if has_ports else exited_ids & context.failed_task_ids
            available_tasks = [task for task in available_tasks if task.id not in failed_ids]

        # Note how the tasks are doing. `to_transaction` derives from this whether the revision is recorded as healthy.
        crash_looping_tasks = [task for task in available_tasks if task.status and task.status.crash_looping]
        stable_count = len(available_tasks) - len(crash_looping_tasks)
        self.has_available_task = bool(available_tasks)
        self.has_recovered = stable_count >= self.desired_replicas

        are_all_available = len(available_tasks) == len(slots) and len(slots) >= self.desired_replicas
        is_complete = are_all_available and not any(slot.outdated for slot in slots)
        # While a canary analysis is running, the rollout is not done even if complete, since the analysis may fail it.
        if self.rollout.state is not RolloutState.DONE and is_complete and self._canary_analysis is None:
            self._update_rollout(state=RolloutState.DONE, serving=NO_REVISION)
            self.message = ""

    def _update_rollout(self, **changes: FieldOf[Rollout]) -> None:
        """Change fields of the rollout record in memory. `to_transaction` stores them."""
        self.rollout = self.rollout.model_copy(update=changes)

    def _image_digests(self) -> dict[str, str]:
        """Return the digest that the revision's image is pinned to for each architecture, adding newly reported ones.

        The first digest that a node reports is pinned. But a worker (a node without write access to the cluster state)
        could be compromised and report any digest. So a second node must confirm a worker's report, unless that worker
        runs all of the service's tasks.
        """
        service = self.service.value
        digests = revision_history.image_digests(self.view.state, service.id, service.revision)
        tasks = self.view.tasks_of(service.id)
        nodes_with_tasks = {record.task.node for record in tasks}
        required_node_count = min(2, len(nodes_with_tasks))  # the reporting worker, and a second node if there is one

        # Collect the nodes that report each (architecture, digest), and pin a digest as soon as it can be trusted.
        nodes_by_reported_digest: dict[tuple[str, str], set[NodeId]] = {}
        for record in tasks:
            if not record.status or not record.status.image_digest or record.task.revision != service.revision:
                continue
            node = record.node
            if node is None or node.observed is None or node.observed.facts is None:
                continue
            architecture = node.observed.facts.architecture
            digest = record.status.image_digest
            reporting_nodes = nodes_by_reported_digest.setdefault((architecture, digest), set())
            reporting_nodes.add(record.task.node)
            is_confirmed = len(reporting_nodes) >= required_node_count
            if not node.node.is_worker or is_confirmed:
                digests.setdefault(architecture, digest)
        return digests

    def describe(self) -> str:
        """Describe the rollout's state for the event stream."""
        subject = f"{self.service.value.id}: the rollout of revision {self.rollout.number}"
        if self.rollback_transaction is not None:
            return f"{subject} has failed and is rolled back"
        return f"{subject} is {self.rollout.state}"

    def to_transaction(self) -> Transaction | None:
        """Return the transaction that stores the rollout's changes, or None if there are none."""
        if self.rollback_transaction is not None:
            return self.rollback_transaction
        state = self.view.state
        service = self.service.value
        # These decisions apply to this version of the service, so the transaction must fail if a deploy has changed it.
        transaction = Transaction((self.service.unchanged_precondition,), ())

        # A rollout that is not stored yet also adds its revision to the service's revision history.
        stored = state.rollouts.get(service.id)
        if stored is None or stored.value.number != self.rollout.number:
            outcome = RevisionOutcome.HEALTHY if self._is_healthy else RevisionOutcome.ROLLING
            return transaction.merge(revision_history.record_rollout_start(state, service, self.rollout, outcome))

        if self.rollout != stored.value:
            transaction = transaction.merge(build_write(self.rollout, stored))

        # Keep the revision's entry in the history up to date.
        history = revision_history.revisions_of(state, service.id)
        entry = history.get(self.rollout.number)
        changes: dict[str, object] = {"spec": service.spec, "image_digests": self._image_digests()}
        changes |= self._outcome_changes(entry.value.outcome if entry else None)
        transaction = transaction.merge(revision_history.update_revision(history, self.rollout.number, changes))
        return transaction if transaction.operations else None

    @property
    def _is_healthy(self) -> bool:
        """Whether the rollout has finished with at least one available task, which proves that the revision works."""
        return self.rollout.state is RolloutState.DONE and self.has_available_task

    def _outcome_changes(self, recorded_outcome: RevisionOutcome | None) -> dict[str, object]:
        """Return the fields of the revision's history entry that change with its outcome."""
        # A crash loop marks the revision as failed even though its rollout has finished.
        if self.rollout.state is RolloutState.DONE and self.crash_loop_description:
            if recorded_outcome is RevisionOutcome.FAILED:
                return {}  # keep the first reason, or every restart of a task would cause a write
            return {"outcome": RevisionOutcome.FAILED, "reason": self.crash_loop_description[:REASON_CHARS_MAX]}

        # A revision whose tasks recover is healthy again, as after the outage of a database.
        if recorded_outcome is RevisionOutcome.FAILED:
            if self._is_healthy and self.has_recovered:
                return {"outcome": RevisionOutcome.HEALTHY, "reason": self.rollout.reason}
            return {}

        # The revision has just become healthy. Record its nodes and network policy for the diagnosis of later failures.
        if self._is_healthy and recorded_outcome is not RevisionOutcome.HEALTHY:
            baseline = revision_history.capture_healthy_baseline(self.view.state, self.service.value, self.view.now)
            return {"baseline": baseline, "outcome": RevisionOutcome.HEALTHY}
        return {}


def _diagnosis_suffix(failed_tasks: Iterable[TaskRecord]) -> str:
    """Return a message suffix with the failure cause that a node diagnosed, if any."""
    for record in failed_tasks:
        if record.status and record.status.failure_summary:
            return f"; {record.status.failure_summary}"
    return ""


def _end_blue_green_if_disabled(rollout: Rollout, service: Service) -> Rollout:
    """Turn a blue-green rollout into a normal one if blue-green was disabled before the traffic switched."""
    # Only a blue-green rollout sets `serving`, the revision that has all the traffic.
    is_blue_green = rollout.serving != NO_REVISION
    awaits_switch = is_blue_green and rollout.serving != rollout.revision
    if service.spec.rollout.blue_green or not awaits_switch:
        return rollout
    return rollout.model_copy(update={"serving": NO_REVISION})


def _restart_timers_after_clock_jump(rollout: Rollout, jumped_at: float) -> Rollout:
    """Return the rollout with its deadlines and its canary hold time counting from the last clock jump.

    Otherwise a clock that jumps ahead would end them at once. The new times are part of the stored rollout, so the next
    leader uses them too.
    """
    counted_from = max(rollout.started_at, rollout.failures_count_from)
    if rollout.state is not RolloutState.RUNNING or jumped_at <= counted_from:
        return rollout
    step_reached_at = jumped_at if rollout.step_reached_at else 0.0  # 0 means that the canary step is not reached
    return rollout.model_copy(update={"failures_count_from": jumped_at, "step_reached_at": step_reached_at})
