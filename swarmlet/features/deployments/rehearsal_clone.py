"""The leader's handle on the clone of one rehearsal: it deploys releases there, runs commands and watches the tasks.

Each release is a deployment of the clone, judged by the same rules and deadlines as one of production. Methods return
a failure as a sentence, and an empty text for success. They raise `Obstacle` for what says nothing about a release.
"""

import asyncio
import secrets
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet._util.channel import run_with_background
from swarmlet._util.waiting import wait_until
from swarmlet.api.service_views import service_view
from swarmlet.errors import SwarmletError
from swarmlet.features.clones.creation import CloneBuilder
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.clones.limits import find_exceeded_limit
from swarmlet.features.clones.stack_copies import CopyRequest, SourceCluster, StackCopier
from swarmlet.features.deployments.background import Background
from swarmlet.features.deployments.core import obstacles
from swarmlet.features.deployments.core.downtime import DowntimeMeter
from swarmlet.features.deployments.core.log import LineKind
from swarmlet.features.deployments.core.obstacles import Obstacle
from swarmlet.features.deployments.plan.core import Plan
from swarmlet.features.deployments.plan.planning import Planner
from swarmlet.features.deployments.plan.release import require_credential
from swarmlet.features.deployments.stages.awaited_data import REHEARSAL_ATTEMPTS_MAX
from swarmlet.features.deployments.undo.rollback import build_rollback
from swarmlet.features.deployments.undo.rollback_requests import plan_requested_rollback
from swarmlet.features.diagnosis.stack_verdict import diagnose_stack
from swarmlet.features.images.catalog.changes import build_uses
from swarmlet.features.logs.component import LogsComponent
from swarmlet.features.logs.endpoints import LogSearchQuery
from swarmlet.features.stacks.overrides import build_overrides
from swarmlet.features.stacks.schema.one_off import OneOffRequest
from swarmlet.model.access import AccessGrant, AccessRole, Principal, withhold_no_stack
from swarmlet.model.clone_purposes import ClonePurpose, name_temporary_clone
from swarmlet.model.clones import Clone, CloneAllowance, CloneStep
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.evidence import strip_terminal_escapes
from swarmlet.model.ids import NAME_CHARACTERS_MAX, NodeId, StackName, service_id, stack_of
from swarmlet.model.objects import DesiredTaskState, Service, Task
from swarmlet.model.observed import Health, Phase
from swarmlet.model.revision_links import is_init_service
from swarmlet.model.secrets import StateKey
from swarmlet.model.service.job import RunState
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.model.volume_claims import list_written_volumes
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.jobs.one_off import one_off_id, start_one_off_run
from swarmlet.workloads.controllers.stacks.commands import Release, build_stack_removal, revisions_after_deploy
from swarmlet.workloads.controllers.stacks.deployments import has_completed
from swarmlet.workloads.controllers.stacks.stopping import StackAction, build_action

CLONE_TTL_S = 1800.0
"""The clone expires unless it is renewed, so that it cannot outlive a rehearsal that the cluster has forgotten."""
RENEWAL_S = 300.0
POLL_S = 0.2
"""Readiness and limits are gossiped, so no commit announces their changes."""
CHECK_TIMEOUT_S = 3600.0
CHECK_LINES_MAX = 1000
TASK_LINES_MAX = 15
FAILED_TASKS_SHOWN_MAX = 3


class Writer(NamedTuple):
    """A service of a clone, the labels of its writable volumes, and whether the last deployment has replaced it."""

    spec: ServiceSpec
    volumes: Sequence[str]
    is_changed: bool


class RehearsalClone:
    """The clone of one attempt to rehearse a deployment."""

    def __init__(self, background: Background, planner: Planner, key: StateKey) -> None:
        assert background.deployment.rehearsal is not None
        self._background = background
        self._agent = background.agent
        self._planner = planner
        self._key = key
        self._principal = planner.inputs.principal
        self._stack = background.deployment.stack
        self.name = name_temporary_clone(ClonePurpose.REHEARSAL, self._stack, secrets.token_hex(3))
        self.is_for_preview = background.deployment.rehearsal.is_for_preview
        # A pull request must not give itself the network that its preview lacks.
        self.overrides = {} if self.is_for_preview else planner.parsed_stack.rehearsal_overrides

    @property
    def record(self) -> Clone:
        """The clone's stored record. Raises `Obstacle` if it has been removed."""
        return self._require_clone().value

    @property
    def _state(self) -> ClusterState:
        return self._agent.consensus.replica.state

    async def create(self, *, is_attempt: bool = True) -> None:
        """Begin to clone the stack, in place of the deployment's earlier clone. A control is not a new attempt."""
        if len(self.name) > NAME_CHARACTERS_MAX:
            raise Obstacle(f"The name {self._stack} is too long for a clone's name. Use a shorter one.")

        async def build(state: ClusterState, stored: Versioned[Deployment]) -> Transaction:
            earlier = stored.value.rehearsal
            assert earlier is not None
            attempts = earlier.attempts + 1 if is_attempt else earlier.attempts
            if attempts > REHEARSAL_ATTEMPTS_MAX:
                cause = f"It was interrupted {REHEARSAL_ATTEMPTS_MAX} times."
                raise Obstacle(f"{cause} Try again when the cluster keeps its leader and its nodes.")
            attempt = earlier.model_copy(update={"clone": self.name, "attempts": attempts})
            transaction = stored.build_update(rehearsal=attempt)
            if earlier.clone in state.stacks:
                transaction = transaction.merge(build_stack_removal(state, StackName(earlier.clone)))
            snapshot = replace(self._agent.take_snapshot(), state=state.copy())  # the live state keeps changing
            clone = await asyncio.to_thread(self._create_builder(state).build, snapshot, overrides=self.overrides)
            return clone.merge(transaction)

        await self._background.commit(build)
        await self._background.log(LineKind.PROGRESS, f"cloning {self.record.parent} as {self.name}")

    async def supervise(self) -> None:
        """Postpone the clone's expiry until cancelled. Raises `Obstacle` once it loses a node or reaches a limit."""
        renewed_at = time.monotonic()
        nodes = set[NodeId]()
        while True:
            await asyncio.sleep(POLL_S)
            # A lost node's tasks are replaced, so the nodes must be remembered.
            nodes.update(task.node for task in self._list_tasks())
            nodes.update(volume.node for volume in self._state.volumes_of_stack(self.name))
            inputs = self._agent.take_snapshot().reconcile_input
            if obstacle := find_exceeded_limit(inputs, self.name) or obstacles.find_lost_node(inputs, nodes):
                raise Obstacle(obstacle)
            if time.monotonic() - renewed_at >= RENEWAL_S:
                await self._background.commit(self._build_renewal)
                renewed_at = time.monotonic()

    async def start_current_release(self) -> str:
        """Wait for the clone's data, and for its services to become healthy."""
        await self._wait_until(lambda: self.record.step in (CloneStep.CREATED, CloneStep.FAILED))
        if self.record.error:
            raise Obstacle(f"The stack could not be cloned, since {self.record.error}.")
        return await self._wait_for_outcome()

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
        await self._background.log(LineKind.PROGRESS, f"restarting {', '.join(names)} with the current release")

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

        running_ids = {service.id for service in self._list_running_services()}
        await self._background.commit(build)
        # A service that the release removes or scales to zero is not down.
        running_ids &= {service.id for service in self._list_running_services()}
        meter = DowntimeMeter(running_ids, time.monotonic())
        failure = await run_with_background(self._wait_for_outcome(), self._measure_downtime(meter))
        return failure, meter, plans[-1]

    def plan_rollback(self) -> Deployment:
        """Return the rollback to the clone's first deployment, which is the current release. It restores no data."""
        inputs = self._agent.take_snapshot().reconcile_input
        return plan_requested_rollback(inputs, self.name, self._principal.name, to=1)

    async def roll_back(self) -> str:
        """Start the current release on the data that the new one has left."""
        clocks = self._agent.clocks
        await self._background.commit(lambda state, _: build_rollback(state, self.plan_rollback(), clocks.now()))
        return await self._wait_for_outcome()

    def label_volumes(self) -> dict[str, str]:
        """Return a label for each volume's name that is the same in every clone, such as `data` or `web:/cache`."""
        labels = {}
        for volume in self._state.volumes_of_stack(self.name):
            if volume.service:
                labels[volume.name] = f"{volume.service.removeprefix(f'{self.name}.')}:{volume.target}"
            else:
                labels[volume.name] = volume.name.removeprefix(f"{self.name}_")
        return labels

    def list_writers(self) -> list[Writer]:
        """Return the running services with the volumes that they can write to."""
        labels = self.label_volumes()
        changed_names = self._get_deployment().changed
        writers = []
        for service in self._list_running_services():
            volumes = [labels[name] for name in list_written_volumes(self._state, service) if name in labels]
            writers.append(Writer(service.spec, volumes, is_changed=service.spec.name in changed_names))
        return writers

    def find_shortage(self) -> str:
        """Return the obstacle if a service has failed for lack of a node or of time."""
        snapshot = self._agent.take_snapshot()
        views = [service_view(snapshot, service) for service in list_services(snapshot.state, self.name)]
        return obstacles.find_shortage(snapshot.reconcile_input, views)

    async def run_check(self, check: Sequence[str]) -> str:
        """Run the user's check, which is a service's name and a command, and log its output."""
        service_name, *command = check
        service = service_id(self.name, service_name)
        if service not in self._state.services:
            return f"The check did not run, since this release has no service {service_name}."
        await self._background.log(LineKind.PROGRESS, f"running the check in {service_name}")
        run_name = secrets.token_hex(16)
        run_id = one_off_id(service, run_name)

        def build_run(state: ClusterState, _stored: Versioned[Deployment]) -> Transaction:
            request = OneOffRequest(command=tuple(command))
            overrides = build_overrides(state, self._agent.vault, self._key, service, request)
            now = self._agent.clocks.now()
            run = start_one_off_run(state, service, run_name, overrides, CHECK_TIMEOUT_S, now, needs_dependencies=True)
            # The command can read the data, and the rehearsal may have begun hours ago.
            return run.merge(require_credential(state, self._principal, self._stack))

        def has_ended() -> bool:
            self._require_clone()
            return not self._state.one_off_runs[run_id].value.state.is_active

        await self._background.commit(build_run)
        await self._wait_until(has_ended)
        run = self._state.one_off_runs[run_id].value
        for stored in list(self._state.all_tasks_of(service)):
            if stored.value.run == run.id:
                await self._background.log(LineKind.PROGRESS, *await self._read_log(stored.value, CHECK_LINES_MAX))
        if run.state is RunState.SUCCEEDED:
            return ""
        outcome = run.reason if run.exit_code is None else f"exit status {run.exit_code}"
        return f"The check has failed ({outcome})."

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

    def _build_renewal(self, _state: ClusterState, _stored: Versioned[Deployment]) -> Transaction:
        expires_at = self._agent.clocks.now() + CLONE_TTL_S
        return self._require_clone().build_update("renew a rehearsal's clone", expires_at=expires_at)

    async def _build_release(self, plan: Plan) -> Transaction:
        """Return the transaction that updates the clone to what its parent would be after the deployment."""
        mounted_files = plan.request.mounted_files
        self._background.require_uploads(mounted_files.missing)
        # The parent's plan is not carried out. The clone copies the services from its preview.
        source = SourceCluster(plan.request.after, self._agent.vault)
        activated = plan.activated
        release = Release(self._principal.name, conversions=activated.conversions if activated else ())
        request = CopyRequest(
            self._stack, self.name, backups={}, clone=self.record, release=release, overrides=self.overrides
        )
        context = replace(self._agent.admission_context(), is_copy=True)
        copier = StackCopier(plan.before, self._agent.vault, self._key, context)

        def build() -> Transaction:
            copy = copier.build_update(source, request)
            # Keep the release's images and bundles from being garbage-collected while the transaction commits.
            services = plan.request.change.services.values() if copy.operations else ()
            images = {service.spec.template.image for service in services}
            return copy.merge(build_uses(plan.before.state, images, mounted_files.uploads))

        return await asyncio.to_thread(build)

    async def _measure_downtime(self, meter: DowntimeMeter) -> None:
        while True:
            await asyncio.sleep(POLL_S)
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

    async def _wait_for_outcome(self) -> str:
        """Wait until the clone's current deployment has ended."""
        await self._wait_until(lambda: self._get_deployment().status.is_outcome)
        deployment = self._get_deployment()
        return "" if deployment.status is DeploymentStatus.HEALTHY else f"{deployment.reason or deployment.status}."

    async def wait_until_healthy(self) -> str:
        """Wait for the judge's verdict on all services, and return the failure if there is one."""
        while True:
            self._require_clone()
            failure = obstacles.find_start_failure(self._agent.take_snapshot().reconcile_input, self.name)
            if failure is not None:
                return failure
            await asyncio.sleep(POLL_S)

    def _get_deployment(self) -> Deployment:
        self._require_clone()
        current = self._state.current_deployment(self.name)
        assert current is not None
        return current.value

    def _list_running_services(self) -> list[Service]:
        """Return the services that are meant to keep running, as opposed to jobs and migrations."""
        services = []
        for service in list_services(self._state, self.name):
            runs_once = service.spec.job is not None or is_init_service(service.spec)
            if service.spec.replicas and not runs_once and not has_completed(self._state, service):
                services.append(service)
        return services

    async def _read_log(self, task: Task, lines_max: int) -> list[str]:
        """Return a task's last lines, and why any are missing.

        They end up in CI logs. So they come from the archive, which the task's node has redacted: only that node knows
        all the task's secrets.
        """
        query = LogSearchQuery(task=task.id, tail=lines_max)
        try:
            reply = await self._agent.get(LogsComponent).search(self.name, query)
        except SwarmletError as error:
            return [f"(its log can't be read: {error})"]
        lines = [strip_terminal_escapes(line.text) for line in reply.lines]
        return lines + [f"({gap})" for gap in reply.gaps]

    def _list_tasks(self) -> list[Task]:
        """Return the tasks of the clone's services and jobs, without those of the check."""
        state = self._state
        tasks = [stored.value for stored in state.tasks.values() if stack_of(stored.value.service) == self.name]
        return [task for task in tasks if task.run not in state.one_off_runs]

    def _shorten(self, task: Task) -> str:
        """Return the name of a task's service without the clone's name."""
        return task.service.removeprefix(f"{self.name}.")

    def _require_clone(self) -> Versioned[Clone]:
        if self.name not in self._state.stacks:
            raise Obstacle(
                "Its clone was removed, by a user or because production needed the space. See 'swarmlet events'."
            )
        return self._state.clones[self.name]

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        await wait_until(condition, self._agent.consensus.replica.changed)
