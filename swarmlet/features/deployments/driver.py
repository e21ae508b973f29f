"""The leader's work on deployments during one term. `core` makes the decisions.

Plans and rehearsals run in the background, one task for each deployment, so that no stack waits for another. Such a
task writes only while its deployment still has the status for which it was started, and is cancelled otherwise.
"""

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress
from math import inf

import structlog
from msgspec import Struct, field

from swarmlet._util.channel import run_with_background
from swarmlet._util.waiting import wait_until
from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.api.service_views import service_view
from swarmlet.cluster.duty import StepResult, Term
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.deployments.background import TRANSIENT_ERRORS, Background, DeploymentMoved
from swarmlet.features.deployments.core.log import LineKind, LogEvent
from swarmlet.features.deployments.core.narration import Narrator
from swarmlet.features.deployments.core.progress import advance_deployments, may_run_trial
from swarmlet.features.deployments.endpoints import BUILD_SILENCE_S_MAX
from swarmlet.features.deployments.late_trial import try_on_probation
from swarmlet.features.deployments.logs import DeploymentLogs, name_log
from swarmlet.features.deployments.refresh.work import Refresher
from swarmlet.features.deployments.rehearsal import rehearse
from swarmlet.features.deployments.task_output import list_failed_tasks, read_last_lines
from swarmlet.features.deployments.undo import traffic
from swarmlet.features.deployments.witnesses import ask_nodes
from swarmlet.model.clone_purposes import find_governing_stack
from swarmlet.model.deployments import Deployment, DeploymentStatus, Origin
from swarmlet.model.ids import StackName
from swarmlet.model.objects import Task
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.deployments import find_blocking_deployment
from swarmlet.workloads.controllers.stacks.lifecycle import build_end
from swarmlet.workloads.controllers.stacks.outcomes import list_awaited_services

OBSERVATION_INTERVAL_S = 0.1
IDLE_OBSERVATION_INTERVAL_S = 2.0
"""For a deployment that has failed or is not started, and that can still become healthy."""
RETRY_PAUSE_S = 1.0
TRIAL_RETRY_PAUSE_S = 300.0
SILENT_CLIENT = "its client has disconnected before it had sent the files"

log = structlog.get_logger()


class _Watch(Struct):
    """What this leader remembers of one deployment. Times are monotonic."""

    first_seen_at: float
    narrator: Narrator | None = None
    """Created when the rollout begins, so that the time of the build does not count."""
    next_observation_at: float = 0.0
    has_background_work: bool = False
    quoted_services: set[str] = field(default_factory=set)
    """The services for which the output of a failed task has been logged."""


class Driver:
    """Drives all deployments while this node leads. Each Raft term gets a new instance."""

    def __init__(self, agent: AgentContext, network: PeerNetwork, logs: DeploymentLogs, term: Term) -> None:
        self._agent = agent
        self._network = network
        self._logs = logs
        self._term = term
        self._watches: dict[str, _Watch] = {}
        """By the name of the deployment's log, which is unique."""
        self._inquiring_stacks: set[StackName] = set()

    async def step(self) -> StepResult:
        """Start the work that is due, observe the rollouts, and return the resulting transactions."""
        snapshot = self._agent.take_snapshot()
        state = snapshot.state
        transactions: list[Transaction] = []
        faults: dict[str, Exception] = {}
        wait_s = inf

        inputs = snapshot.reconcile_input
        decisions = advance_deployments(inputs)
        written_keys = set[str]()
        for transaction in decisions.transactions:
            written_keys.update(operation.key for operation in transaction.operations)

        # The watches are collected anew, which forgets those of the deployments that are no longer open.
        watches = {}
        for stored in self._list_open_deployments(snapshot):
            deployment = stored.value
            name = name_log(deployment)
            watch = self._watches.get(name) or _Watch(time.monotonic())
            watches[name] = watch
            try:
                if deployment.status is DeploymentStatus.BUILDING:
                    # The client is building images. Its log output shows that it is alive, so silence fails the build.
                    heard_at = max(watch.first_seen_at, self._logs.heard_at.get(name, 0.0))
                    remaining_s = heard_at + BUILD_SILENCE_S_MAX - time.monotonic()
                    wait_s = min(wait_s, remaining_s)
                    if remaining_s <= 0:
                        failure = build_end(state, stored, DeploymentStatus.FAILED, snapshot.now, SILENT_CLIENT)
                        transactions.append(failure)
                elif deployment.status.is_waiting:  # queued, rehearsing or held for approval
                    self._start_background_work(deployment, watch)
                elif deployment.awaits_clone:
                    self._start_stage(deployment, watch)
                elif deployment.status is DeploymentStatus.HEALTHY:
                    self._start_late_trial(deployment, watch)
                else:
                    # This is the stack's current deployment, and its services have been allowed to start.
                    # A round that changes its status may be its last, so that one is observed even if it is early.
                    if time.monotonic() >= watch.next_observation_at or deployment.key in written_keys:
                        self._observe(snapshot, deployment, watch)
                    wait_s = min(wait_s, watch.next_observation_at - time.monotonic())
            except Exception as error:  # noqa: BLE001 - it fails only this stack
                faults[f"stack {deployment.stack}"] = error
        self._watches = watches

        self._start_inquiries(inputs)
        wake_at = min([snapshot.now + wait_s, *decisions.wake_at])
        return StepResult([*transactions, *decisions.transactions], wake_at, faults=faults | decisions.faults)

    def _start_inquiries(self, inputs: ReconcileInput) -> None:
        """Begin to ask the nodes for each traffic watch that waits for their answers."""
        for stack in inputs.state.deployments.keys() - self._inquiring_stacks:
            current = inputs.state.current_deployment(stack)
            inquiry = traffic.find_inquiry(inputs, current.value) if current else None
            if current and inquiry:
                self._inquiring_stacks.add(stack)
                self._term.spawn(self._inquire(current, inquiry))

    async def _inquire(self, stored: Versioned[Deployment], inquiry: traffic.Inquiry) -> None:
        """Ask the nodes, and commit their answers. After a conflict, the next round asks again."""
        try:
            answers = await ask_nodes(self._network, stored.value, stored.revision, inquiry)
            inputs = self._agent.take_snapshot().reconcile_input
            if not await self._term.commit(traffic.build_answer(inputs, stored, inquiry, answers)):
                await asyncio.sleep(RETRY_PAUSE_S)
        finally:
            self._inquiring_stacks.discard(stored.value.stack)

    def _list_open_deployments(self, snapshot: ClusterSnapshot) -> Iterator[Versioned[Deployment]]:
        """Yield the deployments that are waiting, and each current one that may become healthy or needs a trial."""
        final_statuses = (DeploymentStatus.HEALTHY, DeploymentStatus.ROLLING_BACK)
        for stack, history in snapshot.state.deployments.items():
            for stored in history.values():
                if stored.value.status.is_waiting or stored.value.awaits_clone:
                    yield stored
            current = snapshot.state.current_deployment(stack)
            if current is None or not current.value.has_started:
                continue
            if current.value.status not in final_statuses or may_run_trial(snapshot.state, current.value):
                yield current

    def _observe(self, snapshot: ClusterSnapshot, deployment: Deployment, watch: _Watch) -> None:
        """Log the new steps of a stack's current deployment, and choose when to look at it again."""
        now = time.monotonic()
        if watch.narrator is None:
            watch.narrator = Narrator(now)
        is_active = deployment.status.is_rolling_out
        watch.next_observation_at = now + (OBSERVATION_INTERVAL_S if is_active else IDLE_OBSERVATION_INTERVAL_S)
        services = list_awaited_services(snapshot.state, deployment)
        views = [service_view(snapshot, service) for service in services] if is_active else []
        if lines := list(watch.narrator.describe_news(views, now)):
            self._log_progress(snapshot, deployment, lines)
        if deployment.origin is Origin.GIT:
            for task in list_failed_tasks(snapshot, services):
                if task.service not in watch.quoted_services:
                    watch.quoted_services.add(task.service)
                    self._term.spawn(self._log_task_output(deployment, task))

    async def _log_task_output(self, deployment: Deployment, task: Task) -> None:
        """Log a failed task's last lines at once, since a rollback removes the task."""
        name = task.service.removeprefix(f"{deployment.stack}.")
        events = []
        for index, line in enumerate(await read_last_lines(self._agent, task)):
            events.append(LogEvent(LineKind.PROGRESS, f"{name} | {line}", self._term.now(), str(index)))
        await self._logs.add_events(deployment, events)

    def _log_progress(self, snapshot: ClusterSnapshot, deployment: Deployment, lines: list[str]) -> None:
        """Log a rollout's steps, also for the deployment that it rehearses on a clone or rolls back automatically."""
        stack = deployment.stack
        # Each destination is a deployment and the prefix for its lines. A temporary copy gets no log of its own.
        destinations = [] if snapshot.state.is_temporary_clone(stack) else [(deployment, "")]
        for stored in snapshot.state.deployments.get(StackName(find_governing_stack(stack)), {}).values():
            cause = stored.value
            if cause.rehearsal is not None and cause.rehearsal.clone == stack:
                destinations.append((cause, "clone: "))
            elif cause.stack == stack and cause.rolled_back_by == deployment.number:
                destinations.append((cause, "rollback: "))
        for destination, prefix in destinations:
            occasion = f"{stack} {deployment.number}"
            events = [LogEvent(LineKind.PROGRESS, prefix + line, snapshot.now, occasion) for line in lines]
            self._term.spawn(self._logs.add_events(destination, events))

    def _start_background_work(self, deployment: Deployment, watch: _Watch) -> None:
        """Begin to plan a queued deployment, or to rehearse one. Neither can happen during a snapshot or a restore."""
        is_blocked = find_blocking_deployment(self._term.state, deployment.stack) is not None
        is_waiting = deployment.status is DeploymentStatus.HELD or deployment.awaits_window(self._term.now())
        if not (is_blocked or is_waiting):
            self._start_stage(deployment, watch)

    def _start_stage(self, deployment: Deployment, watch: _Watch) -> None:
        if not watch.has_background_work:
            watch.has_background_work = True
            self._term.spawn(self._work_on(Background(self._agent, self._term, self._logs, deployment), watch))

    def _start_late_trial(self, deployment: Deployment, watch: _Watch) -> None:
        if not watch.has_background_work:
            watch.has_background_work = True
            self._term.spawn(self._run_late_trial(Background(self._agent, self._term, self._logs, deployment), watch))

    async def _run_late_trial(self, background: Background, watch: _Watch) -> None:
        """Run the trial of a deployment on probation while it is needed. No error in it may fail that deployment."""
        stack = background.deployment.stack

        def is_unneeded() -> bool:
            current = self._term.state.current_deployment(stack)
            is_current = current is not None and name_log(current.value) == name_log(background.deployment)
            return current is None or not is_current or not may_run_trial(self._term.state, current.value)

        async def stop_when_unneeded() -> None:
            await wait_until(is_unneeded, self._agent.consensus.replica.changed)
            stored = self._term.state.deployments.get(stack, {}).get(background.deployment.number)
            probation = stored.value.probation if stored else None
            if probation is not None and probation.is_open and probation.needs_trial:
                await background.log(LineKind.PROGRESS, "the trial ends early, since another deployment has begun")
            raise DeploymentMoved

        try:
            await run_with_background(try_on_probation(background, self._network), stop_when_unneeded())
        except DeploymentMoved:
            pass
        except Exception as error:
            log.warning("trial_interrupted", stack=stack, exc_info=not isinstance(error, TRANSIENT_ERRORS))
            await asyncio.sleep(TRIAL_RETRY_PAUSE_S)
        finally:
            watch.has_background_work = False

    async def _work_on(self, background: Background, watch: _Watch) -> None:
        """Carry out a deployment's stage. After an interruption, the next round starts it again."""
        try:
            await self._run_stage_or_fail(background)
        except DeploymentMoved:
            pass  # the deployment has left this stage meanwhile
        except (SwarmletError, TimeoutError) as error:
            log.info("deployment_interrupted", stack=background.deployment.stack, error=str(error))
            cause = background.redact(str(error)) or "a step has timed out"
            with suppress(SwarmletError, TimeoutError):
                await background.log(LineKind.PROGRESS, f"interrupted: {cause}")
            await asyncio.sleep(RETRY_PAUSE_S)
        finally:
            watch.has_background_work = False

    async def _run_stage_or_fail(self, background: Background) -> None:
        """Run a stage. An error fails its deployment, and never the duty, which all other stacks need."""
        try:
            await self._run_stage(background)
        except (DeploymentMoved, *TRANSIENT_ERRORS):
            raise
        except SwarmletError as error:
            await background.fail(_summarize(error), details=str(error))
        except Exception:
            log.exception("deployment_crashed", stack=background.deployment.stack)
            await background.fail("internal error: see the leader's log", details="")

    async def _run_stage(self, background: Background) -> None:
        if background.deployment.status is DeploymentStatus.QUEUED:
            await background.plan()
            return

        # A rehearsal or a sanitizer can take hours, so stop at once if the deployment is cancelled or superseded.
        async def stop_when_moved() -> None:
            await wait_until(background.has_moved, self._agent.consensus.replica.changed)
            raise DeploymentMoved

        if background.deployment.awaits_clone:
            await run_with_background(Refresher(background, self._network).run(), stop_when_moved())
        else:
            await run_with_background(rehearse(background, self._network), stop_when_moved())


def _summarize(error: SwarmletError) -> str:
    """Return the reason that all readers may see. The text of a refusal may quote the files, so only its log has it."""
    if isinstance(error, AdmissionError):
        rules = sorted({refusal.rule for refusal in error.refusals})
        return f"the cluster has refused it ({', '.join(rules)})"
    return str(error)
