"""The leader's handle on one clone of a rehearsal or a trial: it awaits releases there, runs commands and measures.

Each release is a deployment of the clone, judged by the same rules and deadlines as one of production. Methods return
a failure as a sentence, and an empty text for success. They raise `Obstacle` for what says nothing about a release.
"""

import asyncio
import secrets
import time
from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace

from swarmlet._util.waiting import wait_until
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.api.service_views import service_view
from swarmlet.errors import SwarmletError
from swarmlet.features.clones.limits import find_exceeded_limit
from swarmlet.features.clones.stack_copies import CopyRequest, SourceCluster, StackCopier
from swarmlet.features.deployments.background import Background
from swarmlet.features.deployments.core import obstacles
from swarmlet.features.deployments.core.clone_expiry import build_renewal, is_renewal_due
from swarmlet.features.deployments.core.log import LineKind
from swarmlet.features.deployments.core.obstacles import Obstacle
from swarmlet.features.deployments.plan.core import Plan
from swarmlet.features.deployments.plan.planning import Planner
from swarmlet.features.deployments.plan.release import require_credential
from swarmlet.features.images.catalog.changes import build_uses
from swarmlet.features.logs.component import LogsComponent
from swarmlet.features.logs.endpoints import LogSearchQuery
from swarmlet.features.rehearsals.core.comparison import Measurement
from swarmlet.features.rehearsals.profiler import Profiler
from swarmlet.features.stacks.overrides import build_overrides
from swarmlet.features.stacks.schema.one_off import OneOffRequest
from swarmlet.model.access import Principal
from swarmlet.model.clone_purposes import ClonePurpose, name_temporary_clone
from swarmlet.model.clones import Clone, CloneStep
from swarmlet.model.databases import DatabaseConversion
from swarmlet.model.deployments import Deployment, DeploymentStatus
from swarmlet.model.evidence import strip_terminal_escapes
from swarmlet.model.ids import NO_NODE, NodeId, service_id, stack_of
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.rehearsals import RehearsalOverrides
from swarmlet.model.secrets import StateKey
from swarmlet.model.service.job import RunState
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.jobs.one_off import one_off_id, start_one_off_run
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import Release

POLL_S = 0.2
"""Readiness and limits are gossiped, so no commit announces their changes."""
CHECK_TIMEOUT_S = 3600.0
CHECK_LINES_MAX = 1000
REPORT_DELAY_S = 3.0
"""How long a node may take to report the limit that has caused a failure."""


class TemporaryClone:
    """One clone of a deployment's stack. Its creator stores its name in the deployment, which then owns it."""

    def __init__(
        self,
        background: Background,
        key: StateKey,
        principal: Principal,
        overrides: Mapping[str, RehearsalOverrides],
        poll_s: float = POLL_S,
    ) -> None:
        self._background = background
        self._agent = background.agent
        self._key = key
        self._principal = principal
        self._stack = background.deployment.stack
        self._poll_s = poll_s
        self.name = name_temporary_clone(ClonePurpose.REHEARSAL, self._stack, secrets.token_hex(3))
        self.overrides = overrides

    @property
    def record(self) -> Clone:
        """The clone's stored record. Raises `Obstacle` if it has been removed."""
        return self._require_clone().value

    @property
    def _state(self) -> ClusterState:
        return self._agent.consensus.replica.state

    async def supervise(self) -> None:
        """Postpone the clone's expiry until cancelled. Raises `Obstacle` once it loses a node or reaches a limit."""
        nodes = set[NodeId]()
        while True:
            await asyncio.sleep(self._poll_s)
            nodes |= self.list_nodes()  # a lost node's tasks are replaced, so the nodes must be remembered
            inputs = self._agent.take_snapshot().reconcile_input
            if obstacle := find_exceeded_limit(inputs, self.name) or obstacles.find_lost_node(inputs, nodes):
                raise Obstacle(obstacle)
            stored = self._state.clones.get(self.name)
            if stored is not None and is_renewal_due(stored.value, self._agent.clocks.now()):
                await self._background.commit(self._build_renewal)

    async def start_current_release(self) -> str:
        """Wait for the clone's data, and for its services to become healthy."""
        await self.wait_for_data()
        return await self.wait_for_outcome()

    def label_volumes(self) -> dict[str, str]:
        """Return a label for each volume's name that is the same in every clone, such as `data` or `web:/cache`."""
        return {volume.name: volume.label for volume in self._state.volumes_of_stack(self.name)}

    def find_shortage(self) -> str:
        """Return the obstacle if a service has failed for lack of a node or of time."""
        snapshot = self._agent.take_snapshot()
        views = [service_view(snapshot, service) for service in list_services(snapshot.state, self.name)]
        return obstacles.find_shortage(snapshot.reconcile_input, views)

    async def run_command(self, words: Sequence[str], *, shows_output: bool) -> str:
        """Run a command once, and return how it has failed. `words` is a service's name, and any other command."""
        service_name, *command = words
        service = service_id(self.name, service_name)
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
            if stored.value.run == run.id and shows_output:
                await self._background.log(LineKind.PROGRESS, *await self._read_log(stored.value, CHECK_LINES_MAX))
        if run.state is RunState.SUCCEEDED:
            return ""
        return (run.reason or run.state) if run.exit_code is None else f"exit status {run.exit_code}"

    async def wait_until_healthy(self) -> str:
        """Wait for the judge's verdict on all services, and return the failure if there is one."""
        while True:
            self._require_clone()
            failure = obstacles.find_start_failure(self._agent.take_snapshot().reconcile_input, self.name)
            if failure is not None:
                return failure
            await asyncio.sleep(POLL_S)

    def take_stable_snapshot(self, state: ClusterState) -> ClusterSnapshot:
        """Return a snapshot that a thread may read. The live state keeps changing."""
        return replace(self._agent.take_snapshot(), state=state.copy())

    def list_nodes(self) -> set[NodeId]:
        """Return the nodes that have the clone's tasks or its volumes."""
        nodes = {task.node for task in self._list_tasks()}
        nodes.update(volume.node for volume in self._state.volumes_of_stack(self.name))
        return nodes - {NO_NODE}

    def list_crash_loops(self) -> set[str]:
        """Return the names of the services that have a task in a crash loop."""
        snapshot = self._agent.take_snapshot()
        names = set()
        for task in self._list_tasks():
            status = snapshot.task_status(task)
            if task.desired is DesiredTaskState.RUN and status is not None and status.crash_looping:
                names.add(self._shorten(task))
        return names

    async def wait_for_data(self) -> None:
        """Wait until the clone has its data."""
        await self._wait_until(lambda: self.record.step in (CloneStep.CREATED, CloneStep.FAILED))
        if self.record.error:
            raise Obstacle(f"The stack could not be cloned, since {self.record.error}.")

    async def deploy_planned_release(self, planner: Planner) -> str:
        """Deploy what the stack would run after the waiting deployment."""

        async def build(_state: ClusterState, stored: Versioned[Deployment]) -> Transaction:
            return await self._build_release(await planner.plan(stored.value))

        await self._background.commit(build)
        return await self.wait_for_outcome()

    async def deploy_running_release(self) -> str:
        """Deploy what the stack runs now."""

        async def build(state: ClusterState, _stored: Versioned[Deployment]) -> Transaction:
            inputs = self.take_stable_snapshot(state).reconcile_input
            return await asyncio.to_thread(self._build_update, inputs, inputs.state, self.record, ())

        await self._background.commit(build)
        return await self.wait_for_outcome()

    async def measure(self, earlier: Measurement | None = None) -> Measurement:
        """Profile the clone's volumes. Raises `Obstacle` unless all were read, since a missing table looks dropped."""
        labels = self.label_volumes()
        # The earlier profiles may be of another clone.
        earlier_profiles = []
        for name, label in labels.items():
            if earlier is not None and label in earlier.volumes:
                earlier_profiles.append(replace(earlier.volumes[label], volume=name))

        profiles = await self._agent.get_or_create(Profiler).profile(self.name, earlier_profiles)
        for profile in profiles:
            if profile.errors:
                await asyncio.sleep(REPORT_DELAY_S)  # a limit or a lost node is the better explanation
                raise Obstacle(profile.errors[0].replace(profile.volume, labels[profile.volume]))
        return Measurement(time.monotonic(), {labels[profile.volume]: profile for profile in profiles})

    async def _build_release(self, plan: Plan) -> Transaction:
        """Return the transaction that updates the clone to what its parent would be after the deployment."""
        mounted_files = plan.request.mounted_files
        self._background.require_uploads(mounted_files.missing)
        conversions = plan.activated.conversions if plan.activated else ()
        record = self.record

        def build() -> Transaction:
            # The parent's plan is not carried out. The clone copies the services from its preview.
            copy = self._build_update(plan.before, plan.request.after, record, conversions)
            # Keep the release's images and bundles from being garbage-collected while the transaction commits.
            services = plan.request.change.services.values() if copy.operations else ()
            images = {service.spec.template.image for service in services}
            return copy.merge(build_uses(plan.before.state, images, mounted_files.uploads))

        return await asyncio.to_thread(build)

    def _build_update(
        self, inputs: ReconcileInput, source: ClusterState, record: Clone, conversions: tuple[DatabaseConversion, ...]
    ) -> Transaction:
        """Return the transaction that gives the clone the services that its parent has in `source`."""
        release = Release(self._principal.name, conversions=conversions)
        request = CopyRequest(
            self._stack, self.name, backups={}, clone=record, release=release, overrides=self.overrides
        )
        context = replace(self._agent.admission_context(), is_copy=True)
        copier = StackCopier(inputs, self._agent.vault, self._key, context)
        return copier.build_update(SourceCluster(source, self._agent.vault), request)

    def _build_renewal(self, _state: ClusterState, _stored: Versioned[Deployment]) -> Transaction:
        return build_renewal(self._require_clone(), self._agent.clocks.now())

    async def wait_for_outcome(self) -> str:
        """Wait until the clone's current deployment has ended."""
        await self._wait_until(lambda: self._get_deployment().status.is_outcome)
        deployment = self._get_deployment()
        return "" if deployment.status is DeploymentStatus.HEALTHY else f"{deployment.reason or deployment.status}."

    def _get_deployment(self) -> Deployment:
        self._require_clone()
        current = self._state.current_deployment(self.name)
        assert current is not None
        return current.value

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
