"""The clone of one rehearsal: it is restarted, updated and rolled back, and its failures are diagnosed."""

import asyncio
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

from swarmlet._util.channel import run_with_background
from swarmlet._util.waiting import subscribe_to_signals, wait_for_event
from swarmlet.errors import SwarmletError
from swarmlet.features.clones.creation import CloneBuilder
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.deployments.background import Background
from swarmlet.features.deployments.core import obstacles
from swarmlet.features.deployments.core.clone_expiry import CLONE_TTL_S
from swarmlet.features.deployments.core.downtime import DowntimeMeter
from swarmlet.features.deployments.core.log import LineKind
from swarmlet.features.deployments.core.obstacles import Obstacle
from swarmlet.features.deployments.plan.core import Plan
from swarmlet.features.deployments.plan.planning import Planner
from swarmlet.features.deployments.stages.awaited_data import REHEARSAL_ATTEMPTS_MAX
from swarmlet.features.deployments.temporary_clone import POLL_S, TemporaryClone
from swarmlet.features.deployments.undo.rollback import build_rollback
from swarmlet.features.deployments.undo.rollback_requests import plan_requested_rollback
from swarmlet.features.diagnosis.stack_verdict import diagnose_stack
from swarmlet.model.access import AccessGrant, AccessRole, Principal, withhold_no_stack
from swarmlet.model.clones import CloneAllowance
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.ids import NAME_CHARACTERS_MAX, StackName, service_id
from swarmlet.model.objects import DesiredTaskState, Service
from swarmlet.model.observed import Health, Phase
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.secrets import StateKey
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.model.volume_claims import list_written_volumes
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal, revisions_after_deploy
from swarmlet.workloads.controllers.stacks.deployments import has_completed
from swarmlet.workloads.controllers.stacks.stopping import StackAction, build_action

TASK_LINES_MAX = 15
FAILED_TASKS_SHOWN_MAX = 3


class Writer(NamedTuple):
    """A service of a clone, the labels of its writable volumes, and whether the last deployment has replaced it."""

    spec: ServiceSpec
    volumes: Sequence[str]
    is_changed: bool


class RehearsalClone(TemporaryClone):
    """The clone of one attempt to rehearse a deployment."""

    def __init__(self, background: Background, planner: Planner, key: StateKey) -> None:
        assert background.deployment.rehearsal is not None
        self._planner = planner
        self.is_for_preview = background.deployment.rehearsal.is_for_preview
        # A pull request must not give itself the network that its preview lacks.
        overrides = {} if self.is_for_preview else planner.parsed_stack.rehearsal_overrides
        super().__init__(background, key, planner.inputs.principal, overrides)

    async def create(self, *, is_attempt: bool = True) -> None:
        """Begin to clone the stack, in place of the deployment's earlier clone. A control is not a new attempt."""
        if len(self.name) > NAME_CHARACTERS_MAX:
            raise Obstacle(f"The name {self._stack} is too long for a clone's name. Use a shorter one.")
        attempt_counts = []

        async def build(state: ClusterState, stored: Versioned[Deployment]) -> Transaction:
            earlier = stored.value.rehearsal
            assert earlier is not None
            attempts = earlier.attempts + 1 if is_attempt else earlier.attempts
            attempt_counts.append(attempts)
            if attempts > REHEARSAL_ATTEMPTS_MAX:
                cause = f"It was interrupted {REHEARSAL_ATTEMPTS_MAX} times."
                raise Obstacle(f"{cause} Try again when the cluster keeps its leader and its nodes.")
            fields = {"clone": self.name, "attempts": attempts, "trial_ends_at": 0.0, "trial_clones": ()}
            transaction = stored.build_update(rehearsal=earlier.model_copy(update=fields))
            for name in sorted({earlier.clone, *earlier.trial_clones} & state.stacks.keys()):
                transaction = transaction.merge(build_stack_removal(state, StackName(name)))
            snapshot = self.take_stable_snapshot(state)
            clone = await asyncio.to_thread(self._create_builder(state).build, snapshot, overrides=self.overrides)
            return clone.merge(transaction)

        await self._background.commit(build)
        if is_attempt and attempt_counts[-1] > 1:
            attempt = f"attempt {attempt_counts[-1]} of {REHEARSAL_ATTEMPTS_MAX}"
            cause = "a new leader, a timeout or unavailable data has ended the last one"
            await self._background.log(LineKind.PROGRESS, f"starting over with {attempt}, since {cause}")
        await self._background.log(LineKind.PROGRESS, f"cloning {self.record.parent} as {self.name}")

    async def start_until_proven(self) -> str:
        """Act like `start_current_release`, but return before the observation ends if health checks prove the start.

        Without such a check, the observation is all the time that a program gets to start. `wait_for_outcome` follows.
        """
        await self.wait_for_data()
        await self._wait_until(lambda: self._get_deployment().status.is_outcome or self._has_passed_health_checks())
        return await self.wait_for_outcome() if self._get_deployment().status.is_outcome else ""

    async def restart_changing_services(self, kept_ids: Collection[str]) -> str:
        """Restart the services that the new release replaces, except some, but with the current release."""
        plan = await self._planner.plan(self._background.deployment)
        release = await self._build_release(plan)
        revisions = revisions_after_deploy(self._state, self.name, release)
        names = []
        for service in self._list_running_services():
            if revisions.get(service.id) != service.revision and service.id not in kept_ids:
                names.append(service.spec.name)
        if not names:
            return ""
        await self._background.log(LineKind.PROGRESS, f"clone: restarting {', '.join(names)} with the current release")

        def build(state: ClusterState, _stored: Versioned[Deployment]) -> Transaction:
            snapshot = self._agent.take_snapshot()
            return build_action(state, snapshot.observed, self.name, StackAction.RESTART, names, snapshot.now)

        await self._background.commit(build)
        return await self.wait_until_healthy()

    async def deploy_new_release(self) -> tuple[str, DowntimeMeter, Plan]:
        """Deploy the new release, and return its failure, its downtime and its plan for production."""
        plans = []

        async def build(_state: ClusterState, stored: Versioned[Deployment]) -> Transaction:
            plans.append(await self._planner.plan(stored.value))
            return await self._build_release(plans[-1])

        old_services = self._list_running_services()
        await self._background.commit(build)
        # A service that the release removes or scales to zero is not down.
        running_ids = {service.id for service in self._list_running_services()}
        default_drain_s = self._agent.config.current.proxy.drain_s
        drains_s: dict[str, float] = {}
        for service in old_services:
            if service.id in running_ids:
                drains_s[service.id] = service.spec.template.drain_s or default_drain_s
        meter = DowntimeMeter(drains_s, time.monotonic())
        failure = await run_with_background(self.wait_for_outcome(), self._measure_downtime(meter))
        return failure, meter, plans[-1]

    def plan_rollback(self) -> Deployment:
        """Return the rollback to the clone's first deployment, which is the current release. It restores no data."""
        inputs = self._agent.take_snapshot().reconcile_input
        return plan_requested_rollback(inputs, self.name, self._principal.name, to=1)

    async def roll_back(self) -> str:
        """Start the current release on the data that the new one has left."""
        clocks = self._agent.clocks
        await self._background.commit(lambda state, _: build_rollback(state, self.plan_rollback(), clocks.now()))
        return await self.wait_for_outcome()

    def list_writers(self) -> list[Writer]:
        """Return the running services with the volumes that they can write to."""
        labels = self.label_volumes()
        changed_names = self._get_deployment().changed
        writers = []
        for service in self._list_running_services():
            volumes = [labels[name] for name in list_written_volumes(self._state, service) if name in labels]
            writers.append(Writer(service.spec, volumes, is_changed=service.spec.name in changed_names))
        return writers

    async def run_check(self, check: Sequence[str]) -> str:
        """Run the user's check, which is a service's name and a command, and log its output."""
        if service_id(self.name, check[0]) not in self._state.services:
            return f"The check did not run, since this release has no service {check[0]}."
        await self._background.log(LineKind.PROGRESS, f"running the check in {check[0]}")
        failure = await self.run_command(check, shows_output=True)
        return f"The check has failed ({failure})." if failure else ""

    def measure_migrations(self) -> dict[str, float]:
        """Return how long each of the new release's tasks took that has run to completion, by service."""
        snapshot = self._agent.take_snapshot()
        deployed_at = self._get_deployment().activated_at
        durations_s = {}
        for task in self._list_tasks():
            status = snapshot.task_status(task)
            has_succeeded = status is not None and status.phase is Phase.EXITED and status.exit_code == 0
            if status and has_succeeded and task.created_at >= deployed_at:
                durations_s[self._shorten(task)] = max(0.0, status.changed_at - task.created_at)
        return durations_s

    async def diagnose(self) -> list[str]:
        """Return the diagnosis and the last output of the failed tasks, which are about to go with the clone."""
        lines = []
        with suppress(SwarmletError):
            if verdict := await diagnose_stack(self._agent, self._principal, self.name):
                # The clone's generated name would only obscure the services' names.
                short_verdict = verdict.replace(f"{self.name}.", "")
                lines.append(f"diagnosis: {short_verdict}")

        snapshot = self._agent.take_snapshot()
        failed_tasks = []
        for task in self._list_tasks():
            status = snapshot.task_status(task)
            # A healthy task that was replaced may have been killed.
            if task.desired is not DesiredTaskState.RUN:
                continue
            if status and (status.exit_code or status.restarts or status.health is Health.UNHEALTHY):
                failed_tasks.append(task)
        for task in failed_tasks[:FAILED_TASKS_SHOWN_MAX]:
            lines += [f"{self._shorten(task)} | {line}" for line in await self._read_log(task, TASK_LINES_MAX)]
        return lines

    def _create_builder(self, state: ClusterState) -> CloneBuilder:
        request = CloneRequest(name=self.name, ttl_s=CLONE_TTL_S, has_routes=False)
        if not self.is_for_preview:
            if any(overrides.has_outbound for overrides in self.overrides.values()):
                request.allowances = [CloneAllowance.OUTBOUND]
            return CloneBuilder(self._agent, self._key, self._principal, self._stack, request)

        # An earlier push may have migrated the preview's own data, so the data is copied and sanitized again.
        parent, sanitizer = obstacles.require_preview_data(state, self._stack)
        request.sanitizer = list(sanitizer)
        grant = AccessGrant(role=AccessRole.DEPLOYER, stacks=(self._stack, parent))
        creator = Principal(self._principal.name, (grant,), find_withheld=withhold_no_stack)
        return CloneBuilder(self._agent, self._key, creator, parent, request)

    async def _measure_downtime(self, meter: DowntimeMeter) -> None:
        # An outage may be shorter than a pause between two polls, but it begins with a commit.
        with subscribe_to_signals(self._agent.consensus.replica.changed) as changed:
            while True:
                changed.clear()
                self._observe_readiness(meter)
                await wait_for_event(changed, POLL_S)

    def _observe_readiness(self, meter: DowntimeMeter) -> None:
        snapshot = self._agent.take_snapshot()
        ready_ids = set()
        updated_ids = set()
        for service in list_services(snapshot.state, self.name):
            for stored in snapshot.state.tasks_of(service.id):
                if stored.value.desired is DesiredTaskState.RUN and snapshot.is_ready(stored.value):
                    ready_ids.add(service.id)
                    if stored.value.revision == service.revision:
                        updated_ids.add(service.id)
        meter.observe(ready_ids, updated_ids, time.monotonic())

    def _has_passed_health_checks(self) -> bool:
        """Return whether only the observation is left, and every running task has passed a check of its own."""
        if self._get_deployment().status is not DeploymentStatus.OBSERVING:
            return False
        snapshot = self._agent.take_snapshot()
        for service in self._list_running_services():
            for stored in snapshot.state.tasks_of(service.id):
                status = snapshot.task_status(stored.value)
                if status is None or status.health is not Health.HEALTHY or status.restarts:
                    return False
        return True

    def _list_running_services(self) -> list[Service]:
        """Return the services that are meant to keep running, as opposed to jobs and migrations."""
        services = []
        for service in list_services(self._state, self.name):
            runs_once = service.spec.job is not None or is_init_service(service.spec)
            if service.spec.replicas and not runs_once and not has_completed(self._state, service):
                services.append(service)
        return services
