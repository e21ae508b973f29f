"""The state machine for one task on its node: events in, effects out, no clock and no I/O.

Each event first updates the observed state (`LocalTaskState.apply_event`). Then `_advance` compares it with the goal
(run, stop, gone) and starts the next operation, if any. Finally the status is derived and published if it changed. A
machine can therefore be created at any point in a container's life, and adoption needs no special case.

Invariants:

1. At most one operation is in flight. After an uncertain outcome, inspect before acting.
2. An engine outage leaves phase, health and endpoints unchanged.
3. Endpoints are published only while the task is running, healthy, ready and desired. A container is stopped at least
`drain_s` after they are withdrawn, so that all proxies drop it first. This also applies to a task without ports that
clients reach by name.
4. Containers restart in place. A new one is created only if there is none or the engine has never managed to start it.
The runtime removes a damaged container, which uses no attempt of the restart policy.
5. A container is named after its task, so an engine has at most one per task.
6. A container without a task is an orphan: it is stopped and removed, and no status is published.
7. A host-network container starts only after the one that it replaces has exited. Both need the same port, and a probe
could otherwise reach the old one.
8. A task that needs a lease starts only while it has one, and is stopped before it expires and the lease guard, a
process that enforces the expiry, kills the task (see `model.exclusive`).
9. A task whose volumes cannot be mounted stays pending. That uses no attempt of its restart policy.
10. While the host shuts down, a task is drained and stopped, and nothing starts. It is then pending, not exited, since
its exit code does not tell whether it finished its work.
11. Under a `Restriction`, no container is created or removed, and an orphan is not stopped.
12. A resumed task starts its existing container once, whatever its restart policy says about the earlier run.
13. A task that awaits its dependencies (see `order`) gets its image and its container, but stays pending.
"""

from swarmlet.model.clone_purposes import find_reserved_purpose
from swarmlet.model.exclusive import EXPIRY_GRACE_S, STOP_AHEAD_S
from swarmlet.model.ids import TaskId, stack_of
from swarmlet.model.image_cache import image_name_hash
from swarmlet.model.observed import Health, Phase, TaskStatus
from swarmlet.model.quantities import format_name_list
from swarmlet.model.spec import CommandProbe
from swarmlet.node.runtime.interface import ContainerState, ImageUnavailable, VolumeInUse
from swarmlet.node.settings import MESSAGE_CHARS_MAX, NodeSettings
from swarmlet.node.tasks import events
from swarmlet.node.tasks.health import HealthTracker
from swarmlet.node.tasks.restarts import describe_exit
from swarmlet.node.tasks.state import DesiredLocalTask, LocalTaskState


class TaskStateMachine:
    """State machine that drives one task's container towards its desired state.

    `absent` means that the task is known to have no container yet, so the initial inspection is skipped.
    """

    def __init__(self, task_id: TaskId, settings: NodeSettings, absent: bool = False) -> None:
        self.task_id = task_id
        self.wake_at: float | None = None
        """When the next `TimerFired` is due, or None for no timer."""
        self.finished = False
        """The task is fully removed from this node; no more events are accepted."""
        self.settings = settings
        self.task_state = LocalTaskState(task_id, settings, absent)
        self._is_lease_expiring = False
        self._is_serving = False
        """Whether the last published status lets clients reach the task, through endpoints or DNS."""
        self._was_ready_before_stop = False
        """Whether the task was ready just before it was told to stop."""
        # Only a task without a container is known never to have served. An adopted container may have served under the
        # previous agent.
        self._never_served = absent
        self._endpoints_withdrawn_at: float | None = None
        """When endpoints were last withdrawn from the published status."""
        self._published_status: TaskStatus | None = None
        self._effects: list[events.Effect] = []

    def step(self, event: events.Event, now: float) -> list[events.Effect]:
        """Feed one event to the task's state machine, and return the actions to perform."""
        assert not self.finished, f"task {self.task_id} got {event} after its end"
        self._effects = []
        self.task_state.apply_event(event, now)
        self._advance(now)
        self._publish(now)
        return self._effects

    # Choosing the next operation

    def _advance(self, now: float) -> None:
        """Begin the next operation and probes if they are due, and work out when the timer must fire next."""
        state = self.task_state
        # The timer is worked out anew in each step: every `_must_wait_until` call that has to wait brings it forward.
        self.wake_at = None
        self._is_lease_expiring = self._is_lease_missing_or_expiring(now)

        # Only a pull can be abandoned, because its outcome does not affect the container.
        if isinstance(state.pending_operation, events.EnsureImage) and not state.wants_to_run:
            self._effects.append(events.CancelOperation())
            state.pending_operation = None
        if state.pending_operation is None and not self._must_wait_until(state.retries.due_at, now):
            state.retries.due_at = None
            self._choose_operation(now)

        self._advance_probes(now)
        self._advance_observation_window(now)

    def _choose_operation(self, now: float) -> None:
        """Begin the one operation that brings the container closer to the task's desired state, if any is needed."""
        state = self.task_state
        is_running = state.container_state is ContainerState.RUNNING
        # Uncertain state is normally inspected first. A running container that must stop is stopped right away, unless
        # a stop call has already returned and only its effect remains to be checked.
        stops_without_inspection = is_running and not state.wants_to_run and not state.has_stop_call_returned
        # A task has a restriction while no leader has confirmed this node's list of tasks.
        is_removal_unconfirmed = state.restriction is not None and state.desired is DesiredLocalTask.GONE
        if state.needs_inspection and not stops_without_inspection:
            self._begin_operation(events.InspectContainer())
        elif state.awaits_quorum or is_removal_unconfirmed:
            # This node's list of tasks may be outdated, so wait for a leader before starting or deleting the task.
            return
        elif is_running and (not state.wants_to_run or self._must_stop_temporarily() or self._must_be_restarted()):
            self._stop_after_drain(now)
        elif state.wants_to_run and not is_running:
            self._advance_start(now)
        elif state.desired is DesiredLocalTask.GONE and state.container is not None:
            self._begin_operation(events.RemoveContainer(state.container))
        elif state.desired is DesiredLocalTask.GONE:
            self.finished = True

    def _advance_start(self, now: float) -> None:
        """Begin the next step towards a running container: pull the image, create the container, or start it."""
        state = self.task_state
        task = self.task_state.task
        assert task is not None
        if state.is_host_stopping or state.has_ended or self._must_wait_until(state.restarts.due_at, now):
            return
        # An existing container must wait for its lease and its host ports. Pulling and creating do not run the task, so
        # those steps go ahead.
        has_container = state.container_state is not None
        if has_container and (self._is_lease_expiring or state.blocked_by is not None):
            return

        if state.container is not None and state.needs_recreation:
            self._begin_operation(events.RemoveContainer(state.container))
            return

        if has_container and state.awaited_dependencies:
            state.held_since = now if state.held_since is None else state.held_since
            return

        state.restarts.record_start()
        if not has_container and not state.image.is_present:
            template = task.template
            self._begin_operation(
                events.EnsureImage(template.image, template.pull_policy, task.image_digest, template.signed_by)
            )
        elif not has_container:
            self._begin_operation(events.CreateContainer(task))
        else:
            assert state.container is not None
            # Set this before the call, because the container may be running even if the call times out.
            state.is_start_outcome_unknown = True
            state.held_since = None
            self._begin_operation(events.StartContainer(state.container))

    def _is_lease_missing_or_expiring(self, now: float) -> bool:
        """Return whether a task should run but its lease is missing or about to expire."""
        state = self.task_state
        if not state.wants_to_run or state.task is None or not state.task.template.needs_lease:
            return False
        must_stop_at = state.lease.until - STOP_AHEAD_S
        has_time_left = self._must_wait_until(must_stop_at, now)
        return not has_time_left

    def _must_stop_temporarily(self) -> bool:
        """Return whether a desired task must stop for now.

        Its lease may be expiring, its host may be shutting down, or its run may date from before it was resumed.
        """
        return self._is_lease_expiring or self.task_state.is_host_stopping or self.task_state.is_start_owed

    def _must_be_restarted(self) -> bool:
        """Return whether the task has turned unhealthy and its restart policy allows a restart."""
        state = self.task_state
        assert state.task is not None
        unhealthy = state.run.health is not None and state.run.health.needs_restart
        # If no restart would follow, the task keeps running, since an unhealthy task is better than none.
        return unhealthy and state.restarts.can_restart(state.task.template.restart)

    def _stop_after_drain(self, now: float) -> None:
        """Stop the running container once its connections have had time to drain."""
        state = self.task_state

        # A task that is still serving is withdrawn by the status that this step publishes.
        withdrawn_at = now if self._is_serving else self._endpoints_withdrawn_at
        # Give the proxies time to drop the task. Only a planned stop waits for the service's own drain time.
        is_planned = state.desired is DesiredLocalTask.STOP or (state.is_host_stopping and not self._is_lease_expiring)
        service_drain_s = state.task.template.drain_s if state.task and is_planned else 0.0
        drain_s = service_drain_s or self.settings.drain_s  # 0 means the node's default
        # No user is connected to the clone of a rehearsal or of a test restore.
        has_clients = not (state.task and find_reserved_purpose(stack_of(state.task.service)))
        if has_clients and withdrawn_at is not None and self._must_wait_until(withdrawn_at + drain_s, now):
            return

        assert state.container is not None
        # Record why the container is stopped, so that its exit is attributed correctly.
        state.lease.is_stopping_task = self._is_lease_expiring
        # If the task should run and need not pause, the only remaining reason to stop it is that it is unhealthy.
        state.run.is_stopping_unhealthy = state.wants_to_run and not self._must_stop_temporarily()
        state.run.is_stopping_with_host = state.wants_to_run and state.is_host_stopping

        grace_s = state.task.template.stop_grace_period_s if state.task else self.settings.orphan_grace_s
        # The stop must finish before the lease guard kills the task, whatever the service's grace period.
        if self._is_lease_expiring:
            grace_s = min(grace_s, EXPIRY_GRACE_S)
        self._begin_operation(events.StopContainer(state.container, grace_s))

    def _advance_probes(self, now: float) -> None:
        """Apply the health changes that depend only on time, and begin the probes that are due."""
        state = self.task_state
        health = state.run.health
        readiness = state.run.readiness
        if health is None or not state.wants_to_run:
            return

        # A task without probes becomes healthy once it has run for a short time.
        if health.steady_at is not None and not self._must_wait_until(health.steady_at, now):
            health.mark_healthy_without_probe(now)

        # A crash loop is over once the task is still healthy at `crash_loop_until`.
        crash_loop_until = state.restarts.crash_loop_until
        is_healthy_in_crash_loop = crash_loop_until is not None and health.health is Health.HEALTHY
        if is_healthy_in_crash_loop and not self._must_wait_until(crash_loop_until, now):
            state.restarts.leave_crash_loop()

        self._advance_probe(health, now)
        if readiness is not None and self._does_readiness_apply():
            self._advance_probe(readiness, now)

    def _does_readiness_apply(self) -> bool:
        """Return whether the readiness checks run and count. Without a declared one, they wait for the health check.

        Other tasks can reach a starting task unless it is unready. The task may need them, for example to form a
        database cluster, before it opens the ports of its ingress routes.
        """
        state = self.task_state
        has_declared_check = state.task is not None and state.task.template.readiness is not None
        return has_declared_check or (state.run.health is not None and state.run.health.health is Health.HEALTHY)

    def _awaits_first_port_probe(self) -> bool:
        """Return whether a route's port has yet to be probed, in a task without a declared readiness check."""
        state = self.task_state
        has_declared_check = state.task is not None and state.task.template.readiness is not None
        return not has_declared_check and state.run.readiness is not None and not state.run.readiness.has_result

    def _advance_observation_window(self, now: float) -> None:
        """Track how long a new task has been ready, which its rollout waits for."""
        state = self.task_state
        observation_window = self.task_state.observation
        observation_window.record_readiness(
            state.wants_to_run and state.run.is_ready and not self._must_stop_temporarily(), now
        )
        if observation_window.ends_at is None or self._must_wait_until(observation_window.ends_at, now):
            return
        # The time is up. Inspect the container to confirm that it has not exited unnoticed.
        may_begin_operation = state.pending_operation is None and state.retries.due_at is None
        if may_begin_operation:
            observation_window.begin_confirmation()
            self._begin_operation(events.InspectContainer())

    def _advance_probe(self, tracker: HealthTracker, now: float) -> None:
        """Begin the tracker's health or readiness probe if it is due."""
        state = self.task_state
        if tracker.check is None or tracker.probe_at is None:
            return

        check = tracker.check
        # An HTTP or TCP probe needs the container's address for its port.
        endpoint = None
        sends_proxy_header = False
        if not isinstance(check.probe, CommandProbe):
            port = check.probe.port
            sends_proxy_header = state.task is not None and port in state.task.template.proxy_protocol
            endpoint = next((candidate for candidate in state.endpoints if candidate.target_port == port), None)
            awaits_inspection = state.needs_inspection or isinstance(state.pending_operation, events.InspectContainer)
            if endpoint is None and awaits_inspection:
                return  # the inspection will provide the address
        if state.run.is_stopping_unhealthy or self._must_wait_until(tracker.probe_at, now):
            return

        assert state.container is not None
        tracker.probe_at = None
        is_readiness = tracker is state.run.readiness
        # If the probe fails, it may also measure the task (a sample), to tell a misconfiguration from a slow start.
        # Samples are rate-limited, so a check that is passing must not use up the request for one.
        detector = None if tracker.health is Health.HEALTHY else state.run.misconfiguration
        sample = detector.request_sample(state.address, now) if detector else None
        self._effects.append(
            events.RunProbe(
                state.run.number,
                check.probe,
                state.container,
                endpoint,
                check.timeout_s,
                is_readiness,
                sends_proxy_header,
                sample,
            )
        )

    def _begin_operation(self, operation: events.OperationEffect) -> None:
        """Emit an operation as an effect, and record it as the one operation in flight."""
        state = self.task_state
        assert state.pending_operation is None
        state.pending_operation = operation
        self._effects.append(operation)

    def _must_wait_until(self, at: float | None, now: float) -> bool:
        """Return whether `now` is before the time `at`. If so, also set the timer to fire no later than `at`."""
        if at is None or at <= now:
            return False
        self.wake_at = at if self.wake_at is None else min(self.wake_at, at)
        return True

    # Publishing the status

    def _publish(self, now: float) -> None:
        """Emit the task's status if it has changed, and note when the task stops being reachable by clients."""
        status = None if self.finished else self._build_status()
        is_resolvable_by_dns = self.settings.has_names and status is not None and status.ready and status.address != ""
        is_serving = is_resolvable_by_dns or (status is not None and bool(status.endpoints))
        if self._is_serving and not is_serving:
            self._endpoints_withdrawn_at = now
        self._is_serving = is_serving

        if status is not None and status.phase not in (Phase.STOPPING, Phase.STOPPED):
            self._was_ready_before_stop = status.ready
        if status != self._published_status:
            self._published_status = status
            # The status goes before all other effects, so that proxies drop the task before its container stops.
            self._effects.insert(0, events.PublishStatus(status))

    def _build_status(self) -> TaskStatus | None:
        """Build the task's public status from its state. A container without a task has no status."""
        state = self.task_state
        if state.task is None:
            return None

        phase = self._derive_phase()
        reports_health = phase is Phase.RUNNING and not self._must_stop_temporarily()
        health = state.run.health.health if reports_health and state.run.health else Health.UNKNOWN
        readiness = state.run.readiness.health if state.run.readiness else Health.HEALTHY
        unready = phase is Phase.RUNNING and self._does_readiness_apply() and readiness is not Health.HEALTHY
        if health is Health.HEALTHY and self._awaits_first_port_probe():
            # Until its port has been probed once, report the task as unknown rather than unready. Other tasks lose
            # their routes to an unready task, which would interrupt it at every restart of the agent.
            health = Health.UNKNOWN
            unready = False
        is_ready = health is Health.HEALTHY and not unready
        if is_ready:
            self._never_served = False
        # A task is blocked while it waits for another task to release a volume or a host port, or to come up.
        waits_for_volume = state.retries.has_failed_with(VolumeInUse)
        waits_only_for_task = bool(state.blocked_by or state.awaited_dependencies) and not state.retries.reason
        is_blocked = waits_for_volume or waits_only_for_task
        # A restarted agent that has not inspected the container yet cannot tell whether the task is running.
        # After a fault of the engine, only the container's existence is in doubt.
        is_engine_damaged = bool(state.retries.damage) and state.retries.reason in ("", state.retries.damage)
        may_be_serving = not self._never_served and not is_engine_damaged
        is_unobserved = phase is Phase.PENDING and state.needs_inspection and may_be_serving

        return TaskStatus(
            task=self.task_id,
            service=state.task.service,
            revision=state.task.revision,
            phase=phase,
            health=health,
            # A pass is provisional if it came before the time at which Docker would have run its first probe.
            is_provisional=health is Health.HEALTHY and state.run.health is not None and state.run.health.is_early,
            unready=unready,
            endpoints=state.endpoints if is_ready else (),
            address=state.address if phase in (Phase.STARTING, Phase.RUNNING, Phase.STOPPING) else "",
            message=" ".join(self._build_message(phase).split())[:MESSAGE_CHARS_MAX],
            is_blocked=is_blocked and phase is Phase.PENDING,
            is_image_unavailable=state.retries.has_failed_with(ImageUnavailable),
            is_engine_damaged=is_engine_damaged,
            is_misconfigured=phase is Phase.RUNNING and bool(state.run.evidence),
            restarts=state.restarts.count,
            crash_looping=state.wants_to_run and state.restarts.crash_loop_until is not None,
            parked=phase is Phase.BACKOFF and state.restarts.parked,
            exit_code=state.exit_code if state.task.final_exit_code is None else state.task.final_exit_code,
            image_id=state.image.id,
            image_digest=state.image.digest,
            missing_image=image_name_hash(state.task.template.image) if state.retries.missing_image else "",
            never_ready=self._never_served,
            in_observation=state.observation.is_open and state.wants_to_run and phase is not Phase.EXITED,
            early_crashes=state.observation.crashes,
            is_unobserved=is_unobserved,
            resumptions=state.task.resumptions,
        )

    def _derive_phase(self) -> Phase:
        """Derive the task's phase from its desired state, its container and the operation in flight."""
        state = self.task_state
        is_running = state.container_state is ContainerState.RUNNING
        if not state.wants_to_run:
            # STOPPED allows the leader to start a replacement, so the phase is STOPPING while the container may still
            # run. That includes the time of any pending operation other than a removal.
            is_idle_or_removing = isinstance(state.pending_operation, events.RemoveContainer | None)
            may_be_running = is_running or state.needs_inspection or not is_idle_or_removing
            return Phase.STOPPING if may_be_running else Phase.STOPPED

        if is_running:
            return Phase.RUNNING
        if isinstance(state.pending_operation, events.EnsureImage):
            return Phase.PULLING
        if state.retries.volume_failures:
            return Phase.PENDING  # also during a retry, so that the status does not flap
        if (
            isinstance(state.pending_operation, events.CreateContainer | events.StartContainer)
            or state.is_start_outcome_unknown
        ):
            return Phase.STARTING
        if state.has_ended:
            return Phase.EXITED
        if state.restarts.due_at is not None and not state.awaits_quorum and state.held_since is None:
            return Phase.BACKOFF
        return Phase.PENDING

    def _build_message(self, phase: Phase) -> str:
        """Return the most important explanation of the task's phase for its status, or "" if there is none."""
        state = self.task_state
        if state.retries.reason:
            return state.retries.reason
        if state.retries.damage and state.wants_to_run:
            return state.retries.damage

        if obstacle := self._describe_obstacle(phase):
            return obstacle

        # The task is stopping or has exited.
        if phase in (Phase.STOPPING, Phase.STOPPED):
            reason = (state.task.stop_reason if state.task else "") or "no longer assigned to this node"
            # For a task that had failed, the failure matters more than the stop reason.
            failure = "" if self._was_ready_before_stop else state.restarts.failure
            return f"{failure}; {reason}" if failure else reason
        if phase is Phase.EXITED and state.task is not None and state.task.final_exit_code == 0:
            return describe_exit(0)  # use the stored exit code, which the engine may have lost
        if phase in (Phase.BACKOFF, Phase.EXITED):
            return state.restarts.message

        # The task has recently crashed, or fails a check.
        if phase is Phase.RUNNING and state.observation.is_open and state.observation.crashes and state.run.is_ready:
            return f"{state.restarts.failure or 'exited'} soon after its previous start"
        # `evidence` says why the task is misconfigured and will never become ready.
        if state.run.evidence:
            return state.run.evidence
        messages = [tracker.message for tracker in (state.run.health, state.run.readiness) if tracker is not None]
        return next((message for message in messages if message), "")

    def _describe_obstacle(self, phase: Phase) -> str:
        """Return what prevents the task from running, or "" if nothing does."""
        state = self.task_state
        if state.is_host_stopping and phase in (Phase.PENDING, Phase.RUNNING):
            return "its host is shutting down"
        if state.awaits_quorum and not self._is_lease_expiring:
            return "waiting for a quorum: no leader has confirmed that it should start"
        if self._is_lease_expiring and phase in (Phase.PENDING, Phase.RUNNING):
            return "waiting for its lease: no leader has confirmed that it may run here"
        if state.blocked_by is not None and phase is Phase.PENDING:
            return f"waiting for task {state.blocked_by} to stop and release its host port"
        if state.awaited_dependencies and phase is Phase.PENDING:
            return f"waiting for {format_name_list(state.awaited_dependencies)} to come up (depends_on)"
        return ""
