"""Try a deployment on a clone of its stack, and then a rollback of it. The leader does this.

The clone is examined three times: with the current release, with the new one, and with the current one again on the
data that the new one has left. Each is a deployment of the clone, judged like one of production. A request or a check
counts against a release only if it passed the first time, since a clone lacks what production has outside.

A new leader starts again with a new clone. `core.progress` removes the clone when the rehearsal has ended.
"""

import asyncio
import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress

from msgspec.structs import replace

from swarmlet._util.channel import run_with_background
from swarmlet._util.waiting import wait_until
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.backups.stack_copies import CopyRequest, SourceCluster, StackCopier
from swarmlet.features.clones.creation import CloneBuilder
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.deployments.background import Background
from swarmlet.features.deployments.core.log import LineKind
from swarmlet.features.deployments.core.rollbacks import changes_services, list_kept_services, plan_requested_rollback
from swarmlet.features.deployments.planning import Planner
from swarmlet.features.deployments.probes import Probe, list_probes, send_probe
from swarmlet.features.diagnosis.stack_verdict import diagnose_stack
from swarmlet.features.logs.component import LogsComponent
from swarmlet.features.logs.endpoints import LogSearchQuery
from swarmlet.features.stacks.deploy.release import require_credential
from swarmlet.features.stacks.overrides import build_overrides
from swarmlet.features.stacks.schema.one_off import OneOffRequest
from swarmlet.model.clones import Clone, CloneStep
from swarmlet.model.deployments import Deployment, DeploymentStatus, RehearsalReport, RollbackVerdict
from swarmlet.model.evidence import strip_terminal_escapes
from swarmlet.model.ids import NAME_CHARACTERS_MAX, REHEARSAL_PREFIX, StackName, TaskId, service_id, stack_of
from swarmlet.model.objects import DesiredTaskState, Task
from swarmlet.model.observed import Health, Phase
from swarmlet.model.revisions import REASON_CHARS_MAX
from swarmlet.model.secrets import StateKey
from swarmlet.model.service.job import RunState
from swarmlet.model.spec import StackSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.workloads.controllers.jobs.one_off import one_off_id, start_one_off_run
from swarmlet.workloads.controllers.stacks.commands import Release, build_stack_removal
from swarmlet.workloads.controllers.stacks.deployments import build_end
from swarmlet.workloads.controllers.stacks.rollback import build_rollback
from swarmlet.workloads.encryption.templates import ensure_state_key

ATTEMPTS_MAX = 3
TIMEOUT_S = 6 * 3600.0
CLONE_TTL_S = 1800.0
"""The clone expires unless it is renewed, so that it cannot outlive a rehearsal that the cluster has forgotten."""
RENEWAL_S = 300.0
CHECK_TIMEOUT_S = 3600.0
CHECK_LINES_MAX = 1000
TASK_LINES_MAX = 15
FAILED_TASKS_SHOWN_MAX = 3


async def rehearse(background: Background, network: PeerNetwork) -> None:
    """Rehearse a deployment, and record the report. Raises `SwarmletError` if it could not be rehearsed."""
    agent = background.agent
    planner = await background.load_planner()
    key = await ensure_state_key(agent.consensus, agent.vault)
    rehearsal = _Rehearsal(background, network, planner, key)
    await rehearsal.create_clone()
    try:
        async with asyncio.timeout(TIMEOUT_S) as deadline:
            report = await run_with_background(rehearsal.examine_releases(), rehearsal.keep_clone())
    except TimeoutError:
        if not deadline.expired():
            raise
        raise _give_up(f"it has not ended within {TIMEOUT_S / 3600:g} hours") from None

    # A deployment that has passed is queued again, so that the leader plans it and decides on its next step.
    def record_report(state: ClusterState, stored: Versioned[Deployment]) -> Transaction:
        assert stored.value.rehearsal is not None
        now = agent.clocks.now()
        finished = stored.value.rehearsal.model_copy(update={"report": report})
        deployment = stored.value.model_copy(update={"rehearsal": finished})
        if report.failure:
            reason = f"its rehearsal has failed: {report.failure}"
            return build_end(state, replace(stored, value=deployment), DeploymentStatus.FAILED, now, reason)
        return build_write(deployment.with_status(DeploymentStatus.QUEUED, now), stored, "a rehearsal has passed")

    await background.commit(record_report)


class _Rehearsal:
    """One attempt to rehearse a deployment."""

    def __init__(self, background: Background, network: PeerNetwork, planner: Planner, key: StateKey) -> None:
        self._background = background
        self._agent = background.agent
        self._network = network
        self._planner = planner
        self._key = key
        self._principal = planner.inputs.principal
        self._check = planner.inputs.request.check
        self._parent = background.deployment.stack
        self._name = StackName(f"{REHEARSAL_PREFIX}{self._parent}-{secrets.token_hex(3)}")
        """The name of the clone."""

    @property
    def _state(self) -> ClusterState:
        return self._agent.consensus.replica.state

    async def create_clone(self) -> None:
        """Begin to clone the stack, in place of the clone of an interrupted attempt."""
        if len(self._name) > NAME_CHARACTERS_MAX:
            raise _give_up(f"the name {self._parent} is too long for a rehearsal's clone")
        request = CloneRequest(name=self._name, ttl_s=CLONE_TTL_S, has_routes=False)
        builder = CloneBuilder(self._agent, self._key, self._principal, self._parent, request)

        async def build(state: ClusterState, stored: Versioned[Deployment]) -> Transaction:
            earlier = stored.value.rehearsal
            assert earlier is not None
            if earlier.attempts >= ATTEMPTS_MAX:
                raise _give_up(f"it was interrupted {ATTEMPTS_MAX} times")
            attempt = earlier.model_copy(update={"clone": self._name, "attempts": earlier.attempts + 1})
            transaction = stored.build_update(rehearsal=attempt)
            if earlier.clone in state.stacks:
                transaction = transaction.merge(build_stack_removal(state, StackName(earlier.clone)))
            clone = await asyncio.to_thread(builder.build, self._copy_snapshot())
            return clone.merge(transaction)

        await self._background.commit(build)
        await self._background.log(LineKind.PROGRESS, f"cloning {self._parent} as {self._name}")

    async def keep_clone(self) -> None:
        """Postpone the clone's expiry, until cancelled."""
        while True:
            await asyncio.sleep(RENEWAL_S)
            await self._background.commit(self._build_renewal)

    def _build_renewal(self, _state: ClusterState, _stored: Versioned[Deployment]) -> Transaction:
        expires_at = self._agent.clocks.now() + CLONE_TTL_S
        return self._require_clone().build_update("renew a rehearsal's clone", expires_at=expires_at)

    async def examine_releases(self) -> RehearsalReport:
        """Run the current release, the new one and the rollback on the clone."""
        await self._wait_until(lambda: self._require_clone().value.step in (CloneStep.CREATED, CloneStep.FAILED))
        clone = self._require_clone().value
        if clone.error:
            raise _give_up(clone.error)

        # The current release shows which requests and checks can pass in a clone at all.
        # Here and below, a failure is a text that gives the reason, and an empty one means success.
        old_failure = await self._wait_for_outcome()
        probes = []
        old_code_passes_check = False
        if not old_failure:
            probes = [
                probe for probe in list_probes(self._planner.update.parsed.services) if not await self._send(probe)
            ]
            old_code_passes_check = bool(self._check) and not await self._run_check()

        # Deploy the new release on the clone, and repeat the requests that have passed.
        earlier_task_ids = {task.id for task in self._list_tasks()}

        await self._background.log(LineKind.PROGRESS, "deploying the new release on the clone")
        await self._background.commit(self._build_release)
        failure = await self._examine(probes, runs_check=bool(self._check))
        warnings = list(clone.warnings)
        if old_failure:
            warnings.append(f"the current release was not healthy in the clone either: {old_failure}")
        migrations_s = self._measure_migrations(earlier_task_ids)
        report = RehearsalReport(failure=failure, migrations_s=migrations_s, warnings=tuple(warnings))
        if failure:
            return report.model_copy(update={"diagnosis": await self._diagnose()})

        if old_failure:
            verdict = RollbackVerdict.UNKNOWN
            reason = "the current release does not start in isolation"
        elif clone.lacks_database:
            verdict = RollbackVerdict.UNKNOWN
            reason = "the clone's database was EMPTY, so the migrations have not met the real data either"
        else:
            verdict, reason = await self._try_rollback(probes, runs_check=old_code_passes_check)
        checks = list(dict.fromkeys(map(str, probes)))
        if self._check:
            checks.append(" ".join(self._check)[:REASON_CHARS_MAX])
        return report.model_copy(update={"checks": tuple(checks), "rollback": verdict, "rollback_reason": reason})

    async def _build_release(self, _state: ClusterState, stored: Versioned[Deployment]) -> Transaction:
        """Return the transaction that updates the clone to what its parent would be after the deployment."""
        update = self._planner.update
        await update.build_transaction(stored.value, is_dry_run=False)
        self._background.require_uploads(self._planner)
        before = update.effects.before
        # The parent's transaction is never committed. The clone copies the services from the state after it.
        source = SourceCluster(update.effects.after, self._agent.vault)
        clone = self._require_clone().value
        request = CopyRequest(self._parent, self._name, backups={}, clone=clone, release=Release(self._principal.name))
        context = replace(self._agent.admission_context(), is_copy=True)
        copier = StackCopier(before.reconcile_input, self._agent.vault, self._key, context)

        def build() -> Transaction:
            copy = copier.build_update(source, request)
            spec = StackSpec(name=self._name, services=source.decrypt_services(self._parent))
            # Keep the release's images and bundles from being garbage-collected while the transaction commits.
            return update.images.protect(before.state, spec, copy, update.bundles.uploads)

        return await asyncio.to_thread(build)

    async def _try_rollback(self, probes: Sequence[Probe], *, runs_check: bool) -> tuple[RollbackVerdict, str]:
        """Start the current release on the data that the new one has left, and return the verdict with its reason."""
        remedy = "only 'swarmlet restore' undoes this release"

        def plan_rollback() -> Deployment:
            inputs = self._agent.take_snapshot().reconcile_input
            # Go back to the clone's deployment 1, which is production's current release, and restore no data.
            return plan_requested_rollback(inputs, self._name, self._principal.name, 1)

        planned = plan_rollback()
        # A rollback leaves a database on its new image if that may have converted the files, so it undoes too little.
        if kept_names := list_kept_services(self._state, planned):
            return RollbackVerdict.UNSAFE, f"{', '.join(kept_names)} may convert its files; {remedy}"
        if not changes_services(self._state, planned):
            return RollbackVerdict.SAFE, "the release changes nothing that a clone has"

        await self._background.log(LineKind.PROGRESS, "starting the current release on the new data")
        await self._background.commit(lambda state, _: build_rollback(state, plan_rollback(), self._agent.clocks.now()))
        if failure := await self._examine(probes, runs_check=runs_check):
            return RollbackVerdict.UNSAFE, f"the old code fails on the new data ({failure}); {remedy}"
        if runs_check:
            evidence = "the same checks"
        elif probes:
            evidence = "the same requests (--check can test more)"
        else:
            evidence = "health checks, and no more (--check can test more)"
        return RollbackVerdict.SAFE, f"the old code starts on the new data and passes {evidence}"

    async def _examine(self, probes: Sequence[Probe], *, runs_check: bool) -> str:
        """Return the first failure of the clone's present release; empty if there is none."""
        if failure := await self._wait_for_outcome():
            return failure
        for probe in probes:
            if failure := await self._send(probe):
                return failure
        return await self._run_check() if runs_check else ""

    async def _wait_for_outcome(self) -> str:
        """Wait until the clone's current deployment has ended, and return why it is not healthy; empty if it is."""

        def get_current() -> Deployment:
            self._require_clone()
            current = self._state.current_deployment(self._name)
            assert current is not None
            return current.value

        await self._wait_until(lambda: get_current().status.is_outcome)
        deployment = get_current()
        return "" if deployment.status is DeploymentStatus.HEALTHY else deployment.reason or deployment.status

    async def _send(self, probe: Probe) -> str:
        """Send a probe to a ready task of its service, and return why it has failed; empty if it has not."""
        snapshot = self._agent.take_snapshot()
        for stored in snapshot.state.tasks_of(service_id(self._name, probe.service)):
            if stored.value.desired is DesiredTaskState.RUN and snapshot.is_ready(stored.value):
                return await send_probe(self._network, stored.value, probe)
        return f"{probe} gets no response"

    async def _run_check(self) -> str:
        """Run the user's command in the clone, log its output, and return why it has failed; empty if it has not."""
        service_name, *command = self._check
        service = service_id(self._name, service_name)
        if service not in self._state.services:
            return f"the check did not run: this release has no service {service_name}"
        await self._background.log(LineKind.PROGRESS, f"running the check in {service_name}")
        run_name = secrets.token_hex(16)
        run_id = one_off_id(service, run_name)

        def build_run(state: ClusterState, _stored: Versioned[Deployment]) -> Transaction:
            request = OneOffRequest(command=tuple(command))
            overrides = build_overrides(state, self._agent.vault, self._key, service, request)
            now = self._agent.clocks.now()
            run = start_one_off_run(state, service, run_name, overrides, CHECK_TIMEOUT_S, now, needs_dependencies=True)
            # The command can read the data, and the rehearsal may have begun hours ago.
            return run.merge(require_credential(state, self._principal, self._parent))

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
        return f"the check has failed with {outcome}"

    def _measure_migrations(self, earlier_task_ids: set[TaskId]) -> dict[str, float]:
        """Return how long each of the new release's tasks took that has run to completion, by service."""
        snapshot = self._agent.take_snapshot()
        durations_s = {}
        for task in self._list_tasks():
            status = snapshot.task_status(task)
            has_succeeded = status is not None and status.phase is Phase.EXITED and status.exit_code == 0
            if status and has_succeeded and task.id not in earlier_task_ids:
                durations_s[self._shorten(task)] = max(0.0, status.changed_at - task.created_at)
        return durations_s

    async def _diagnose(self) -> tuple[str, ...]:
        """Return the diagnosis and the last output of the failed tasks, which are about to go with the clone."""
        lines = []
        with suppress(SwarmletError):
            if verdict := await diagnose_stack(self._agent, self._principal, self._name):
                lines.append(f"diagnosis: {verdict}")

        snapshot = self._agent.take_snapshot()
        failed_tasks = []
        for task in self._list_tasks():
            status = snapshot.task_status(task)
            if status and (status.exit_code or status.restarts or status.health is Health.UNHEALTHY):
                failed_tasks.append(task)
        for task in failed_tasks[:FAILED_TASKS_SHOWN_MAX]:
            lines += [f"{self._shorten(task)} | {line}" for line in await self._read_log(task, TASK_LINES_MAX)]
        return tuple(line[:REASON_CHARS_MAX] for line in lines)

    async def _read_log(self, task: Task, lines_max: int) -> list[str]:
        """Return a task's last lines, and why any are missing.

        They end up in CI logs. So they come from the archive, which the task's node has redacted: only that node knows
        all the task's secrets.
        """
        query = LogSearchQuery(task=task.id, tail=lines_max)
        try:
            reply = await self._agent.get(LogsComponent).search(self._name, query)
        except SwarmletError as error:
            return [f"(its log can't be read: {error})"]
        lines = [strip_terminal_escapes(line.text) for line in reply.lines]
        return lines + [f"({gap})" for gap in reply.gaps]

    def _list_tasks(self) -> list[Task]:
        """Return the tasks of the clone's services and jobs, without those of the check."""
        state = self._state
        tasks = [stored.value for stored in state.tasks.values() if stack_of(stored.value.service) == self._name]
        return [task for task in tasks if task.run not in state.one_off_runs]

    def _shorten(self, task: Task) -> str:
        """Return the name of a task's service without the clone's name."""
        return task.service.removeprefix(f"{self._name}.")

    def _require_clone(self) -> Versioned[Clone]:
        if self._name not in self._state.stacks:
            raise _give_up("its clone was removed, by a user or because production needed the space")
        return self._state.clones[self._name]

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        await wait_until(condition, self._agent.consensus.replica.changed)

    def _copy_snapshot(self) -> ClusterSnapshot:
        snapshot = self._agent.take_snapshot()
        return replace(snapshot, state=snapshot.state.copy())  # the live state keeps changing


def _give_up(cause: str) -> ActionFailed:
    """Return the error for a rehearsal that could not be carried out, and so says nothing about the release."""
    return ActionFailed("NotRehearsed", f"it could not be rehearsed: {cause}")
