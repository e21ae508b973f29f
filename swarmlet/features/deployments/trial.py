"""The trial of an update: run the old and the new release side by side on two clones, under production's requests.

Only a clone can tell a release's late damage from its users' edits. Both clones get the same writes, and run each
scheduled job, so whatever only one of them loses is the release's doing.

An automatic update has its trial before its activation, at the end of `updates.delay`. Any other update has it during
the first hour of its probation, on the data of its snapshot. Production never waits for the clones.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field

from swarmlet._util.channel import run_all, run_with_background
from swarmlet.api.agent_context import ClusterSnapshot
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.errors import SwarmletError
from swarmlet.features.clones.creation import CloneBuilder
from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.clones.requests import EarlierData
from swarmlet.features.clones.stack_copies import SourceCluster
from swarmlet.features.deployments.background import TRANSIENT_ERRORS, Background
from swarmlet.features.deployments.core.clone_expiry import CLONE_TTL_S
from swarmlet.features.deployments.core.log import LineKind
from swarmlet.features.deployments.core.obstacles import Obstacle
from swarmlet.features.deployments.temporary_clone import TemporaryClone
from swarmlet.features.rehearsals.backlog import Backlog
from swarmlet.features.rehearsals.core import comparison
from swarmlet.features.rehearsals.core.comparison import Measurement, format_names
from swarmlet.features.rehearsals.core.differences import format_count
from swarmlet.features.rehearsals.core.live_changes import LiveChanges, list_neglected_tables
from swarmlet.features.rehearsals.core.mirrored import MirrorComparison
from swarmlet.features.rehearsals.mirroring import Copy, Mirroring
from swarmlet.features.rehearsals.release_files import ReleaseFileFinder
from swarmlet.model.access import Principal
from swarmlet.model.clones import CloneAllowance
from swarmlet.model.deployments import Deployment
from swarmlet.model.ids import StackName
from swarmlet.model.quantities import format_duration
from swarmlet.model.rehearsals import Finding, FindingKind, RehearsalOverrides
from swarmlet.model.secrets import StateKey
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction, Versioned, merge_all
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal

POLL_S = 2.0
CLONE_POLL_S = 1.0
FIRST_COMPARISON_S = 45.0
COMPARISON_GROWTH = 1.6
"""Each comparison of the data comes this much later than the one before, since most late work begins early."""
CONFIRMATION_S = 15.0
"""How long the current release gets to make the same change, since the two clones do not run in step."""
DATA_KINDS = (FindingKind.LOSES_DATA, FindingKind.CHANGES_DATA)

DeployRelease = Callable[[TemporaryClone], Awaitable[str]]
"""Deploys the new release on a clone, and returns its failure."""
DescribeData = Callable[[ClusterSnapshot, TemporaryClone], EarlierData]


@dataclass
class TrialResult:
    """What a trial has shown so far."""

    findings: list[Finding] = field(default_factory=list)
    checked: list[str] = field(default_factory=list)
    not_checked: list[str] = field(default_factory=list)
    is_complete: bool = False
    request_count: int = 0
    write_count: int = 0
    """How many of those requests were writes. Only requests that the current release has accepted count."""


class Trial:
    """One attempt at a trial."""

    def __init__(
        self,
        background: Background,
        network: PeerNetwork,
        key: StateKey,
        principal: Principal,
        overrides: Mapping[str, RehearsalOverrides],
    ) -> None:
        assert not any(override.has_outbound for override in overrides.values()), "no request may leave a clone"
        self._background = background
        self._agent = background.agent
        self._network = network
        self._key = key
        self._principal = principal
        self._stack = background.deployment.stack
        self._control = TemporaryClone(background, key, principal, overrides, CLONE_POLL_S)
        self._candidate = TemporaryClone(background, key, principal, overrides, CLONE_POLL_S)
        self._backlog = Backlog(self._agent, network, self._stack)
        self._live_changes = LiveChanges()
        self._result = TrialResult()

    @property
    def _state(self) -> ClusterState:
        return self._agent.consensus.replica.state

    async def run(
        self,
        deploy: DeployRelease,
        ends_at: float,
        known_kinds: Collection[FindingKind] = (),
        describe_data: DescribeData | None = None,
    ) -> TrialResult:
        """Try the release until a time, or until it shows harm. Raises only `TRANSIENT_ERRORS` and `DeploymentMoved`.

        Args:
            known_kinds: The harms that the rehearsal has found, and that someone has accepted.
            describe_data: Returns the data for the clones, if that is not production's present data.
        """

        async def try_release() -> None:
            # The control is the older copy, so the rows that it lacks excuse the new release and never accuse it.
            control = await self._copy_data(self._control, ends_at, describe_data)
            candidate = await self._copy_data(self._candidate, ends_at, describe_data)
            supervisors = (self._control.supervise(), self._candidate.supervise(), self._yield_to_drains())
            comparing = self._compare_releases(deploy, (control, candidate), ends_at, known_kinds)
            await run_with_background(comparing, *supervisors)

        try:
            await run_with_background(try_release(), self._backlog.run())
        except TRANSIENT_ERRORS:
            raise
        except SwarmletError as error:
            # A refusal may quote the files, so only the log has it.
            await self._log(f"the trial ends early: {self._background.redact(str(error))}")
            cause = str(error) if isinstance(error, Obstacle) else "See the deployment's log."
            self._result.not_checked.append(f"the trial, which has ended early. {cause}")
        return self._result

    async def _copy_data(self, clone: TemporaryClone, ends_at: float, describe_data: DescribeData | None) -> Copy:
        await self._create(clone, ends_at, describe_data)
        await clone.wait_for_data()
        if describe_data:
            return Copy(clone.name, clone.record.data_at)
        # A copy of live data is of the moment of its last pass.
        return Copy(clone.name, max(clone.record.data_at, self._agent.clocks.now() - CLONE_POLL_S))

    async def _create(self, clone: TemporaryClone, ends_at: float, describe_data: DescribeData | None) -> None:
        """Begin to clone the stack. The first clone replaces all earlier ones of the deployment."""
        request = CloneRequest(
            name=clone.name, ttl_s=CLONE_TTL_S, has_routes=False, allowances=[CloneAllowance.SCHEDULES]
        )
        builder = CloneBuilder(self._agent, self._key, self._principal, self._stack, request)
        own_names = (self._control.name, self._candidate.name)

        async def build(state: ClusterState, stored: Versioned[Deployment]) -> Transaction:
            earlier = stored.value.rehearsal
            assert earlier is not None, "an update is always rehearsed"
            trial_ends_at = earlier.trial_ends_at if stored.value.is_activated else ends_at
            rehearsal = earlier.model_copy(update={"trial_clones": own_names, "trial_ends_at": trial_ends_at})
            steps = [stored.build_update(rehearsal=rehearsal)]
            for name in {earlier.clone, *earlier.trial_clones}.difference(own_names) & state.stacks.keys():
                steps.append(build_stack_removal(state, StackName(name)))

            snapshot = clone.take_stable_snapshot(state)
            data = describe_data(snapshot, clone) if describe_data else None
            creation = await asyncio.to_thread(builder.build, snapshot, earlier=data, overrides=clone.overrides)
            return merge_all([creation, *steps], creation.reason)

        await self._background.commit(build)

    async def _yield_to_drains(self) -> None:
        """Raise `Obstacle` once one of the clones' nodes is drained, since a drain would wait for them."""
        while True:
            await asyncio.sleep(POLL_S)
            for node_id in self._control.list_nodes() | self._candidate.list_nodes():
                node = self._state.nodes.get(node_id)
                if node is not None and node.value.drain is not None:
                    raise Obstacle(f"Node {node.value.name} is being drained.")

    async def _compare_releases(
        self, deploy: DeployRelease, copies: tuple[Copy, Copy], ends_at: float, known: Collection[FindingKind]
    ) -> None:
        for failure in await run_all(self._control.start_current_release(), self._candidate.start_current_release()):
            if failure:
                raise Obstacle(self._control.find_shortage() or "The current release does not run on two clones.")
        first = await self._candidate.measure()
        await self._measure_control(first)
        await self._log("trial: deploying the new release on one of two clones")
        # It has come up in its rehearsal, so the second clone is the likelier cause of a failure.
        if await deploy(self._candidate):
            raise Obstacle(self._candidate.find_shortage() or "The new release does not run beside a second clone.")

        specs = SourceCluster(self._state, self._agent.vault).decrypt_services(self._candidate.name)
        requests = await asyncio.to_thread(MirrorComparison, first)
        mirroring = Mirroring(self._agent, self._network, specs, copies, requests)
        await self._log("trial: sending copies of the live requests to both clones")
        began_at = time.monotonic()
        try:
            watch = self._watch(first, requests, mirroring, ends_at, known)
            await run_with_background(watch, mirroring.run(self._backlog), self._run_jobs(specs, first, mirroring))
        finally:
            self._result.request_count = requests.request_count
            self._result.write_count = requests.write_count

        self._result.is_complete = True
        duration = format_duration(round(time.monotonic() - began_at))
        total = format_count(requests.request_count, "live request")
        writes = format_count(requests.write_count, "write")
        self._result.checked.append(f"a trial of {duration} with {total} ({writes})")
        if refused_labels := requests.list_untried_writes():
            self._result.not_checked.append(f"{format_names(refused_labels)}, which the clones have not accepted")
        if mirroring.has_diverged:
            self._result.not_checked.append("the data at the end of the trial (the clones have got different writes)")

    async def _watch(
        self,
        first: Measurement,
        requests: MirrorComparison,
        mirroring: Mirroring,
        ends_at: float,
        known_kinds: Collection[FindingKind],
    ) -> None:
        """Look for harm until some is found, or the trial's time is over."""
        now = self._agent.clocks.now
        pause_s = FIRST_COMPARISON_S
        compare_at = now() + pause_s
        # The clones may have taken most of a short trial's time to start.
        ends_at = max(ends_at, compare_at)
        while not self._result.findings:
            await asyncio.sleep(POLL_S)
            is_final = now() >= ends_at
            findings = self._find_crash_loops()
            if is_final or now() >= compare_at:
                async with mirroring.is_idle:
                    if not mirroring.has_diverged:
                        findings += await self._compare_data(first, requests, known_kinds)
                pause_s *= COMPARISON_GROWTH
                compare_at = now() + pause_s
            findings += requests.list_findings(is_final=is_final)
            self._result.findings += [finding for finding in findings if finding.kind not in known_kinds]
            if is_final:
                return

    async def _compare_data(
        self, first: Measurement, requests: MirrorComparison, known_kinds: Collection[FindingKind]
    ) -> list[Finding]:
        """Return the data that only the new release has lost or changed since the first measurement, or not stored."""
        after = await self._candidate.measure(first)
        control = await self._measure_control(first)
        damage = await self._find_damage(first, control, after, known_kinds)
        dropped_writes = await asyncio.to_thread(requests.find_dropped_writes, control, after)
        if not damage and not dropped_writes:
            return []

        # In each comparison, the clone that may only be behind is measured again.
        await asyncio.sleep(CONFIRMATION_S)
        if damage:
            damage = await self._find_damage(first, await self._measure_control(first), after, known_kinds)
        if dropped_writes:
            later = await self._candidate.measure(first)
            dropped_writes = await asyncio.to_thread(requests.find_dropped_writes, control, later)
        return damage + dropped_writes

    async def _measure_control(self, first: Measurement) -> Measurement:
        control = await self._control.measure(first)
        if control.volumes.keys() != first.volumes.keys():
            raise Obstacle("The two clones do not have the same volumes.")
        self._live_changes.note(await asyncio.to_thread(comparison.list_differences, first, control))
        return control

    async def _find_damage(
        self, first: Measurement, control: Measurement, after: Measurement, known_kinds: Collection[FindingKind]
    ) -> list[Finding]:
        marked = await self._mark_release_files(first, control, after)
        result = await asyncio.to_thread(comparison.compare_data, first, control, marked, None, self._live_changes)
        new_kinds = set(DATA_KINDS).difference(known_kinds)
        return [finding for finding in result.findings if finding.kind in new_kinds]

    async def _mark_release_files(self, first: Measurement, control: Measurement, after: Measurement) -> Measurement:
        candidate_labels = self._candidate.label_volumes()
        control_labels = self._control.label_volumes()
        return await self._agent.get_or_create(ReleaseFileFinder).mark_beside_control(
            self._candidate.record, candidate_labels, self._control.record, control_labels, first, control, after
        )

    def _find_crash_loops(self) -> list[Finding]:
        names = self._candidate.list_crash_loops() - self._control.list_crash_loops()
        change = "keeps crashing under the live requests"
        return [Finding(kind=FindingKind.BREAKS_REQUESTS, subject=name, change=change) for name in sorted(names)]

    async def _run_jobs(self, specs: Mapping[str, ServiceSpec], first: Measurement, mirroring: Mirroring) -> None:
        """Run each scheduled job once under the current release, and then under the new one."""
        names = [name for name, spec in specs.items() if spec.job and spec.job.schedule]
        self._result.not_checked += [f"the job {name}" for name in names]

        async def measure_both() -> list[Measurement]:
            async with mirroring.is_idle:
                return await run_all(self._control.measure(first), self._candidate.measure(first))

        for name in names:
            before = await measure_both()
            try:
                # A job that fails in a clone anyway, as for lack of a network, shows nothing.
                if await self._control.run_command([name], shows_output=False):
                    continue
                failure = await self._candidate.run_command([name], shows_output=False)
            except AdmissionError:
                continue  # an exclusive job cannot be run by request
            self._result.not_checked.remove(f"the job {name}")
            self._result.checked.append(f"the job {name}")
            change = f"fails ({failure}), but not under the current release" if failure else ""
            if not failure:
                pairs = zip(before, await measure_both(), strict=True)
                changes = [await asyncio.to_thread(comparison.list_differences, *pair) for pair in pairs]
                if tables := list_neglected_tables(*changes):
                    change = f"succeeds, but no longer updates {format_names(tables)}"
            if change:
                self._result.findings.append(Finding(kind=FindingKind.BREAKS_REQUESTS, subject=name, change=change))

    async def _log(self, line: str) -> None:
        await self._background.log(LineKind.PROGRESS, line)


def summarize_findings(findings: list[Finding]) -> str:
    """Return one sentence on a trial's findings. It names tables and the shapes of paths, but no file."""
    damaged_subjects = [finding.subject for finding in findings if finding.kind in DATA_KINDS]
    if damaged_subjects:
        subjects = format_names(list(dict.fromkeys(damaged_subjects)))
        return f"On a clone, it has deleted or changed data in {subjects} after its start, and the old release has not."
    return f"On a clone, {findings[0].subject} {findings[0].change}."
