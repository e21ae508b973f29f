"""Try a deployment on a clone of its stack, and compare what it does with the current release. The leader does this.

1. The current release is measured twice, with a restart and the replayed requests in between. That shows the noise.
2. The new release is deployed while locks and readiness are watched, and is then measured in the same way.
3. The current release runs again on the new data, unless the schema already shows that it cannot.
4. If rows or files have changed, a second clone shows whether the current release does the same in that time.
5. An automatic update that has passed goes on to its `trial`.

A new leader starts again with a new clone. `core.progress` removes the clone when the rehearsal has ended.
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from functools import partial
from math import inf
from typing import NamedTuple, NoReturn

from msgspec.structs import replace

from swarmlet._util.channel import run_with_background
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.clones.stack_copies import SourceCluster
from swarmlet.features.deployments.background import TRANSIENT_ERRORS, Background
from swarmlet.features.deployments.core import obstacles
from swarmlet.features.deployments.core.log import LineKind
from swarmlet.features.deployments.core.obstacles import BlockedAttempts, Obstacle
from swarmlet.features.deployments.plan.core import Plan, list_volumes_to_measure
from swarmlet.features.deployments.plan.planning import Planner
from swarmlet.features.deployments.rehearsal_clone import RehearsalClone
from swarmlet.features.deployments.stages.awaited_data import await_rehearsal_data
from swarmlet.features.deployments.temporary_clone import REPORT_DELAY_S
from swarmlet.features.deployments.trial import Trial
from swarmlet.features.deployments.undo.rollback_requests import changes_services, list_kept_services
from swarmlet.features.rehearsals.activity import ActivityMeter, measure_delay_share
from swarmlet.features.rehearsals.core import comparison, verdicts
from swarmlet.features.rehearsals.core.comparison import Measurement, format_names
from swarmlet.features.rehearsals.core.differences import format_count
from swarmlet.features.rehearsals.core.profiles import TableLock
from swarmlet.features.rehearsals.core.responses import RequestSet, Responses, compare_responses
from swarmlet.features.rehearsals.core.shape import classify_data_change
from swarmlet.features.rehearsals.core.verdicts import Evidence, RollbackResult
from swarmlet.features.rehearsals.outbound import count_blocked_attempts
from swarmlet.features.rehearsals.profiler import LockWatch, Profiler
from swarmlet.features.rehearsals.release_files import ReleaseFileFinder
from swarmlet.features.rehearsals.replay import NO_SAMPLES, collect_requests, replay
from swarmlet.features.volumes.snapshots.estimates import time_last_pass
from swarmlet.model.databases import looks_like_database
from swarmlet.model.deployments import Deployment, DeploymentStatus, RiskKind
from swarmlet.model.git import PREVIEW_HOST_VARIABLE
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.objects import Stack
from swarmlet.model.probation import PROBATION_LEVEL
from swarmlet.model.quantities import format_duration
from swarmlet.model.rehearsals import DataChange, FindingKind, RehearsalOutcome, RehearsalReport, RollbackVerdict
from swarmlet.model.secrets import StateKey
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, build_write
from swarmlet.node.contention import timeout_in_own_time
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.lifecycle import build_end
from swarmlet.workloads.controllers.stacks.snapshot_scope import list_uncovered_data
from swarmlet.workloads.encryption.templates import ensure_state_key
from swarmlet.workloads.memory.changes import ReleaseChanges
from swarmlet.workloads.memory.recall import list_changes
from swarmlet.workloads.memory.record import build_memory_write, get_memory
from swarmlet.workloads.memory.verdicts import remember_rehearsal

TIMEOUT_S = 6 * 3600.0
TRIAL_S_MIN = 3600.0
"""An update whose delay has already passed still gets this much of a trial, unless the delay itself is shorter."""
CONTROL_S_MAX = 300.0
CONTROL_PAUSE_S = 5.0
WARM_UP_S_MAX = 30.0
BUSY_CORES = 0.05
BUSY_LOCK_S = 0.5
"""A new release is still working while it exceeds twice the current one's activity by one of these."""


class _Activity(NamedTuple):
    """What a clone has done in a moment without requests."""

    cores: float
    locked_s: float


class _Baseline(NamedTuple):
    """The behaviour of the current release in the clone."""

    specs: Mapping[str, ServiceSpec]
    first: Measurement
    second: Measurement
    locks: Sequence[TableLock]
    activity: _Activity
    requests: RequestSet
    responses: Sequence[Responses]
    blocked_attempts: BlockedAttempts
    passes_check: bool


async def rehearse(background: Background, network: PeerNetwork) -> None:
    """Rehearse a deployment, and record the report. Raises `AdmissionError` if its request is no longer valid."""
    agent = background.agent
    # A pull request is rehearsed as if it were merged, since it gets the requests for production's hosts.
    planner = await background.load_planner(unset_variables=[PREVIEW_HOST_VARIABLE])
    key = await ensure_state_key(agent.consensus, agent.vault)
    rehearsal = _Rehearsal(background, network, planner, key)
    try:
        await run_with_background(rehearsal.run(), _expire())
        await rehearsal.run_trial()
    except TRANSIENT_ERRORS:
        raise
    except Obstacle as obstacle:
        rehearsal.evidence.obstacles.insert(0, str(obstacle))
    except SwarmletError as error:
        rehearsal.evidence.obstacles.insert(0, "A step on the clone has failed. Remove the cause, and try again.")
        rehearsal.evidence.diagnosis += background.redact(str(error)).splitlines()
    report = verdicts.build_report(rehearsal.evidence)

    def build(state: ClusterState, stored: Versioned[Deployment]) -> Transaction:
        inputs = replace(agent.take_snapshot().reconcile_input, state=state)
        return build_report_record(inputs, stored, report, rehearsal.changes)

    await background.commit(build)


def build_report_record(
    inputs: ReconcileInput, stored: Versioned[Deployment], report: RehearsalReport, changes: ReleaseChanges | None
) -> Transaction:
    """Return the transaction that ends a rehearsal, and remembers its verdict if a release was tried.

    Unless it has failed, the deployment is queued again, so that the leader plans it and decides on its next step.
    """
    state = inputs.state
    now = inputs.now
    assert stored.value.rehearsal is not None
    finished = stored.value.rehearsal.model_copy(update={"report": report})
    deployment = stored.value.model_copy(update={"rehearsal": finished})
    if report.outcome is RehearsalOutcome.FAILED and not finished.is_for_preview:
        reason = f"its rehearsal has failed. {report.summary.rstrip('.')}"
        record = build_end(state, replace(stored, value=deployment), DeploymentStatus.FAILED, now, reason)
    else:
        queued = await_rehearsal_data(inputs, deployment).with_status(DeploymentStatus.QUEUED, now)
        record = build_write(queued, stored, f"rehearsal of {deployment.stack}: {report.outcome}")
    if changes is None or finished.is_for_preview:
        return record
    memory = remember_rehearsal(get_memory(state, deployment.stack), deployment, changes)
    return record.merge(build_memory_write(state, memory))


async def _expire() -> None:
    await asyncio.sleep(TIMEOUT_S)
    raise Obstacle(
        f"It has not ended within {TIMEOUT_S / 3600:g} hours. Deploy it to a preview: 'swarmlet preview create'."
    )


class _Rehearsal:
    """One attempt to rehearse a deployment. Its `evidence` stays valid if an `Obstacle` ends it early."""

    def __init__(self, background: Background, network: PeerNetwork, planner: Planner, key: StateKey) -> None:
        self._background = background
        self._agent = background.agent
        self._network = network
        self._planner = planner
        self._key = key
        self._trial_gaps: list[str] = []
        """The entries of `not_checked` that a complete trial covers. The last one needs live writes."""
        self._new_clone = partial(RehearsalClone, background, planner, key)
        self._clone = self._new_clone()
        self.changes: ReleaseChanges | None = None
        """What the release changes. None until it is deployed on the clone."""
        self._profiler = background.agent.get_or_create(Profiler)
        self._new_specs = planner.parsed_stack.services
        self._check = planner.inputs.request.check
        risk_kinds = {risk.kind for risk in background.deployment.risks}
        self._is_update = bool(background.deployment.updates)
        self._converts_data = RiskKind.CONVERTS_DATA in risk_kinds
        self.evidence = Evidence(detaches_data=RiskKind.DETACHES_DATA in risk_kinds)

    @property
    def _state(self) -> ClusterState:
        return self._agent.consensus.replica.state

    async def run(self) -> None:
        """Gather the evidence. Raises `SwarmletError`."""
        await self._clone.create()
        parent = self._clone.record.parent
        release = self._state.stacks.get(parent)
        measured = await run_with_background(self._examine_releases(), self._clone.supervise())
        if measured is None:
            return
        if self.evidence.data.may_have_noise:
            await self._consult_control(parent, release, *measured)
        await self._classify_data_change(*measured)

    async def run_trial(self) -> None:
        """Give an automatic update that has passed its trial, for the rest of its delay."""
        deployment = self._background.deployment
        has_passed = verdicts.build_report(self.evidence).outcome is RehearsalOutcome.PASSED
        if not deployment.ripe_at or not has_passed or deployment.unapproved_risks:
            return
        if any(overrides.has_outbound for overrides in self._clone.overrides.values()):
            self.evidence.not_checked.append("a trial with live requests, since its clone could reach the outside")
            return

        shortest_s = min(self._agent.config.current.updates.delay, TRIAL_S_MIN)
        ends_at = max(deployment.ripe_at, self._agent.clocks.now() + shortest_s)
        principal = self._planner.inputs.principal
        trial = Trial(self._background, self._network, self._key, principal, self._clone.overrides)
        result = await trial.run(lambda clone: clone.deploy_planned_release(self._planner), ends_at)
        if result.is_complete:
            covered = self._trial_gaps if result.write_count else self._trial_gaps[:-1]
            covered = [*covered, NO_SAMPLES] if result.request_count else covered
            self.evidence.not_checked = [text for text in self.evidence.not_checked if text not in covered]
        self.evidence.findings += result.findings
        self.evidence.checked += result.checked
        self.evidence.not_checked += result.not_checked

    async def _classify_data_change(self, baseline: _Baseline, after: Measurement) -> None:
        """Record how the release changes the data, unless it may change some that the clone lacks."""
        evidence = self.evidence
        has_outbound = any(overrides.has_outbound for overrides in self._clone.overrides.values())
        if has_outbound or evidence.obstacles or list_uncovered_data(self._state, self._background.deployment.stack):
            return
        if evidence.rollback.verdict is RollbackVerdict.UNSAFE:
            evidence.data_change = DataChange.REWRITTEN
        else:
            measurements = (baseline.first, baseline.second, after)
            evidence.data_change = await asyncio.to_thread(classify_data_change, *measurements, evidence.data)
        has_probation = self._state.active_feature_level >= PROBATION_LEVEL
        evidence.can_be_restored = self._is_update and has_probation and bool(after.volumes)

    async def _consult_control(
        self, parent: StackName, release: Versioned[Stack] | None, baseline: _Baseline, after: Measurement
    ) -> None:
        """Withdraw the findings that the current release causes too. `release` is the stack as it was cloned."""
        await self._log("checking on another clone whether the current release makes these changes too")
        self._clone = self._new_clone()
        try:
            await self._clone.create(is_attempt=False)
            if self._state.stacks.get(parent) != release:
                raise Obstacle(f"{parent} was deployed meanwhile, so it no longer shows what that release does.")
            await run_with_background(self._watch_control(baseline, after), self._clone.supervise())
        except TRANSIENT_ERRORS:
            raise
        except SwarmletError as error:
            # A control can only withdraw findings, so they all stand without one.
            await self._log(self._background.redact(str(error)))
            self.evidence.not_checked.append("whether the current release makes the same changes (see the log)")

    async def _examine_releases(self) -> tuple[_Baseline, Measurement] | None:
        """Examine both releases and the rollback, and return their measurements. None if the new one has failed."""
        evidence = self.evidence
        if uncopied_data := obstacles.find_uncopied_data(self._state, self._clone.record):
            evidence.obstacles.append(uncopied_data)  # the rest of the stack can still show harm
        baseline = await self._measure_current_release()

        await self._log("deploying the new release on the clone")
        watched_profiles = list(baseline.second.volumes.values())
        if self._converts_data:
            # A watch cannot follow a server to another copy of its volume.
            watched_profiles = [profile for profile in watched_profiles if not profile.servers]
            evidence.not_checked.append("locks in database servers (the release converts their data)")
        async with self._profiler.watch_locks(self._clone.name, watched_profiles) as watch:
            failure, downtime, plan = await self._clone.deploy_new_release()
            self.changes = await self._list_changes(plan)
            if not failure:
                # The requests wait until the services listen, and some programs migrate only at their first request.
                responses = await self._replay(self._new_specs, baseline.requests)
                failure = await self._wait_until_settled(watch, baseline.activity)
        if failure:
            await self._explain_failure(f"The release did not become healthy. {failure}", baseline)
            return None
        evidence.findings += comparison.judge_locks(baseline.second, baseline.locks, watch.locks)
        evidence.migrations_s = self._clone.measure_migrations()
        last_pass_s = await self._time_last_pass(plan)
        evidence.downtime_s = downtime.predict_s(last_pass_s, may_overlap=True)

        # The check comes last, so that its own writes are not taken for the release's.
        await self._log("comparing the requests and the data")
        failure = await self._compare_requests(baseline, responses)
        after = await self._measure(baseline.first)
        after = await self._agent.get_or_create(ReleaseFileFinder).mark(
            self._clone.record, self._clone.label_volumes(), baseline.specs, baseline.first, baseline.second, after
        )
        evidence.data = await asyncio.to_thread(comparison.compare_data, baseline.first, baseline.second, after)
        # This must hold even if a later step meets an obstacle, and a person then approves the deployment.
        if evidence.data.incompatibilities:
            evidence.rollback = verdicts.judge_incompatibilities(evidence.data.incompatibilities)
        # A database that the release has removed cannot be watched, and its loss is the better explanation.
        if watch.errors and not baseline.first.databases.keys() <= after.databases.keys():
            evidence.not_checked.append("some locks")
        else:
            evidence.obstacles += watch.errors
        failure = failure or await self._check_new_release(baseline)
        if failure:
            await self._explain_failure(failure, baseline)
            return None
        await self._judge_writers(baseline, after)
        await self._note_omissions(baseline)

        if not evidence.data.incompatibilities:
            evidence.rollback = await self._try_rollback(baseline, after)
        if evidence.rollback.verdict is RollbackVerdict.UNSAFE:
            evidence.downtime_s = downtime.predict_s(last_pass_s, may_overlap=False)
        return baseline, after

    async def _time_last_pass(self, plan: Plan) -> float:
        """Return for how long production's snapshot would keep its services stopped or frozen."""
        last_pass_s = await time_last_pass(self._agent, list_volumes_to_measure(plan.before.state, plan.request))
        if last_pass_s is None:
            self.evidence.not_checked.append("the downtime that the snapshot adds")
        return last_pass_s or 0.0

    async def _list_changes(self, plan: Plan) -> ReleaseChanges:
        """Return what the plan that the clone has just received would change in production."""
        before = plan.before.state
        deployment = self._background.deployment
        return await asyncio.to_thread(list_changes, before, plan.request.after, self._agent.vault, deployment)

    async def _watch_control(self, baseline: _Baseline, after: Measurement) -> None:
        """Run the current release until it has explained every change, or for as long as the first clone has run.

        This clone has production's later data, so it also shows what production itself has removed in the meantime.
        """
        if failure := await self._clone.start_current_release():
            raise Obstacle(failure)
        await self._replay(baseline.specs, baseline.requests)
        ends_at = time.monotonic() + min(after.at - baseline.first.at, CONTROL_S_MAX)
        pause_s = CONTROL_PAUSE_S
        while True:
            is_last = time.monotonic() >= ends_at
            control = await self._measure(baseline.first)
            measurements = (baseline.first, baseline.second, after, control)
            self.evidence.data = await asyncio.to_thread(comparison.compare_data, *measurements)
            if is_last or not self.evidence.data.may_have_noise:
                return
            await self._log("watching the current release for longer")
            await asyncio.sleep(min(pause_s, ends_at - time.monotonic()))
            pause_s *= 2

    async def _measure_current_release(self) -> _Baseline:
        """Start the current release, and learn what it answers and what it changes by itself."""
        clone = self._clone
        parent = clone.record.parent
        specs = SourceCluster(self._state, self._agent.vault).decrypt_services(parent)
        if failure := await clone.start_until_proven():
            await self._reject_baseline(failure)
        passes_check = bool(self._check) and not await clone.run_check(self._check)

        await self._log("measuring the current release")
        # A pull request's code must not learn the paths that production's users have visited.
        uses_samples = not clone.is_for_preview
        requests = await collect_requests(self._agent, self._network, parent, specs, uses_samples=uses_samples)
        first = await self._measure()
        async with self._profiler.watch_locks(clone.name, list(first.volumes.values())) as watch:
            first_responses = await self._replay(specs, requests)
            # Many programs clean up or rewrite something at each start, whatever their version.
            if first.volumes and (failure := await clone.restart_changing_services(kept_ids=first.servers)):
                await self._reject_baseline(failure)
            second_responses = await self._replay(specs, requests)
            activity = await self._measure_usual_activity(watch)
            if failure := await clone.wait_for_outcome():
                await self._reject_baseline(failure)
        second = await self._measure(first)

        responses = [first_responses, second_responses]
        if compare_responses(responses, second_responses).is_baseline_broken:
            await self._reject_baseline("It answers its requests with server errors.")
        attempts = await self._list_blocked_attempts()
        return _Baseline(specs, first, second, watch.locks, activity, requests, responses, attempts, passes_check)

    async def _reject_baseline(self, failure: str) -> NoReturn:
        """Raise the `Obstacle` for a current release that does not work in the clone."""
        cause = "The current release does not work in the clone, so there is nothing to compare with."
        self.evidence.diagnosis += [failure, *await self._clone.diagnose()]
        explanation = await self._find_obstacle(tolerated={}) or " ".join(self.evidence.obstacles)
        raise Obstacle(f"{cause} {explanation or 'If it fails in production too, deploy the fix without a rehearsal.'}")

    async def _explain_failure(self, failure: str, baseline: _Baseline) -> None:
        """Record a failure of the new release, and anything else that could have caused it."""
        self.evidence.failure = failure
        self.evidence.diagnosis += await self._clone.diagnose()
        if obstacle := await self._find_obstacle(baseline.blocked_attempts):
            raise Obstacle(obstacle)
        await self._note_omissions(baseline)

    async def _find_obstacle(self, tolerated: BlockedAttempts) -> str:
        """Return a cause of a failure that lies outside the release. `RehearsalClone.supervise` raises the others."""
        await asyncio.sleep(REPORT_DELAY_S)
        missing_network = obstacles.find_missing_network(await self._list_blocked_attempts(), tolerated)
        return missing_network or self._clone.find_shortage()

    async def _wait_until_settled(self, watch: LockWatch, usual: _Activity) -> str:
        """Wait for work that goes on after the tasks are healthy, and return the failure if they do not stay so."""
        deadline_s = max(spec.rollout.deadline_s for spec in self._new_specs.values())
        try:
            async with timeout_in_own_time(deadline_s, self._measure_delay):
                await self._wait_until_quiet(watch, usual)
        except TimeoutError:
            cause = f"The release was still busy {format_duration(deadline_s)} after it had become healthy."
            remedy = "If it migrates that long, raise its 'x-swarmlet: rollout: deadline'."
            self.evidence.obstacles.append(f"{cause} {remedy}")
            return ""
        return await self._clone.wait_until_healthy()

    async def _wait_until_quiet(self, watch: LockWatch, usual: _Activity) -> None:
        is_announced = False
        while True:
            activity = await self._measure_activity(watch)
            if activity.cores < 2 * usual.cores + BUSY_CORES and activity.locked_s < 2 * usual.locked_s + BUSY_LOCK_S:
                return
            if not is_announced:
                await self._log("waiting while the new release is busy")
                is_announced = True

    async def _measure_delay(self) -> float:
        return await measure_delay_share(self._state, self._network, self._clone.name)

    async def _measure_usual_activity(self, watch: LockWatch) -> _Activity:
        """Return the current release's activity at rest. That of its start would make a migration look idle."""
        ends_at = time.monotonic() + WARM_UP_S_MAX
        lowest = await self._measure_activity(watch)
        # Without any measurement, a release would never seem busier than usual.
        while lowest.cores == inf or (lowest.cores >= BUSY_CORES and time.monotonic() < ends_at):
            lowest = min(lowest, await self._measure_activity(watch))
        if lowest.cores >= BUSY_CORES:
            self.evidence.not_checked.append("whether migrations had ended (the current release is always busy too)")
        return lowest

    async def _measure_activity(self, watch: LockWatch) -> _Activity:
        locked_s = watch.sum_durations_s()
        cores = await self._agent.get(ActivityMeter).measure_cores(self._clone.name)
        return _Activity(cores, watch.sum_durations_s() - locked_s)

    async def _compare_requests(self, baseline: _Baseline, first_responses: Responses) -> str:
        """Compare the responses of the new release, and return its failure if it is broken as a whole."""
        result = compare_responses(baseline.responses, first_responses)
        # The first requests may have met a migration that has ended since.
        if result.findings:
            result = compare_responses(baseline.responses, await self._replay(self._new_specs, baseline.requests))
        self.evidence.findings += result.findings
        self.evidence.not_checked += result.not_checked
        if result.compared_count:
            self.evidence.checked.append(format_count(result.compared_count, "GET request"))
        return "The release fails requests that the current one answers." if result.is_broken else ""

    async def _check_new_release(self, baseline: _Baseline) -> str:
        """Run the user's check, if there is one, and return its failure."""
        if not self._check:
            return ""
        failure = await self._clone.run_check(self._check)
        self.evidence.checked.append(f"the command in {self._check[0]}")
        if failure and not baseline.passes_check:
            self.evidence.obstacles.append("The check fails under both releases. See its output, and correct it.")
        return failure

    async def _judge_writers(self, baseline: _Baseline, after: Measurement) -> None:
        """Look for harm that leaves the files in place: an ignored volume, or a database in an unknown format."""
        changed_volumes = set[str]()
        for spec, labels, is_changed in self._clone.list_writers():
            if is_changed:
                changed_volumes.update(labels)
            profiles = [baseline.first.volumes[label] for label in labels if label in baseline.first.volumes]
            has_files = any(profile.file_count for profile in profiles)
            # The name only adds this protection. The files are compared in any case.
            if not looks_like_database(spec) or not has_files or any(profile.databases for profile in profiles):
                continue
            self.evidence.not_checked.append(f"the records in {spec.name} (its files were compared)")
            if is_changed and not self._check:
                cause = f"The release changes the database {spec.name}, whose records cannot be compared."
                self.evidence.obstacles.append(f"{cause} Add a check that reads some of them.")
        findings = comparison.find_abandoned_volumes(baseline.first, baseline.second, after, changed_volumes)
        self.evidence.findings += await asyncio.to_thread(list, findings)

    async def _note_omissions(self, baseline: _Baseline) -> None:
        """List the parts of the stack that a clone does not have or does not run."""
        not_checked = self.evidence.not_checked
        attempts = await self._list_blocked_attempts()
        for service, destinations in sorted(attempts.items()):
            not_checked.append(f"what {service} does with {format_names(sorted(destinations))} (no network)")
        # A stack without data of its own that calls out probably keeps its data there.
        if not baseline.first.has_data and (obstacle := obstacles.find_missing_network(attempts, tolerated={})):
            self.evidence.obstacles.append(f"The clone has no data to compare. {obstacle}")

        if any(overrides.has_outbound for overrides in self._clone.overrides.values()):
            not_checked.append("data outside the stack, such as a managed database")
        not_checked += self._clone.record.warnings
        if names := [name for name, spec in self._new_specs.items() if spec.job and spec.job.schedule]:
            self._trial_gaps.append(f"scheduled jobs: {format_names(names)}")
        if baseline.first.has_data:
            self._trial_gaps.append("migrations that begin later, such as background jobs")
        exception = ", except in the check" if self._check else ""
        self._trial_gaps.append(f"writes, and what logged-in users see{exception}")
        not_checked += self._trial_gaps

    async def _try_rollback(self, baseline: _Baseline, migrated: Measurement) -> RollbackResult:
        """Start the current release on the data that the new one has left, and judge it."""
        planned = self._clone.plan_rollback()
        # A rollback leaves a database on its new image if that may have converted the files, so it undoes too little.
        if kept_names := list_kept_services(self._state, planned):
            self.evidence.not_checked.append(f"the old image of {format_names(kept_names)} (a rollback keeps the new)")
        if not changes_services(self._state, planned):
            return RollbackResult(reason="It would change nothing that a clone has.")

        await self._log("starting the current release on the new data")
        if failure := await self._clone.roll_back():
            return await self._blame_old_code(failure)
        result = compare_responses(baseline.responses, await self._replay(baseline.specs, baseline.requests))
        for finding in result.findings:
            if finding.kind is not FindingKind.NOTE:
                return await self._blame_old_code(f"{finding.subject}: {finding.change}.")

        if not self._check:
            advice = "" if self._is_update else " Add a check that writes."  # an update takes no check
            return RollbackResult(reason=f"The old code starts, but no write was tried.{advice}")
        if not baseline.passes_check:
            return RollbackResult(reason="The old code starts, but it fails the check even on its own data.")
        if service_id(self._clone.name, self._check[0]) in baseline.first.servers and len(baseline.specs) > 1:
            return RollbackResult(reason="The check runs in the database's service. Run it in the application's.")
        before = await self._measure(baseline.first)
        # Some programs reset a database whose version they do not know, and then work well on it.
        if before.count_records() < migrated.count_records() / 2:
            return await self._blame_old_code("It has deleted most of that data at its start.")
        if failure := await self._clone.run_check(self._check):
            return await self._blame_old_code(failure)
        after = await self._measure(before)
        written = await asyncio.to_thread(comparison.list_new_writes, baseline.first, baseline.second, before, after)
        return verdicts.judge_writes(written)

    async def _blame_old_code(self, failure: str) -> RollbackResult:
        await asyncio.sleep(REPORT_DELAY_S)  # `RehearsalClone.supervise` ends the rehearsal if a limit was the cause
        return verdicts.judge_unsafe_rollback(f"The old code fails on the new data. {failure}")

    async def _measure(self, earlier: Measurement | None = None) -> Measurement:
        began_at = time.monotonic()
        measurement = await self._clone.measure(earlier)
        if measurement.volumes:
            await self._log(f"read the data in {time.monotonic() - began_at:.1f} s")
        return measurement

    async def _replay(self, specs: Mapping[str, ServiceSpec], requests: RequestSet) -> Responses:
        return await replay(self._agent, self._network, self._clone.name, specs, requests)

    async def _list_blocked_attempts(self) -> BlockedAttempts:
        attempts = await count_blocked_attempts(self._agent, self._network, self._clone.name, self._new_specs)
        return {service: destinations for service, destinations in attempts.items() if destinations}

    async def _log(self, line: str) -> None:
        await self._background.log(LineKind.PROGRESS, line)
