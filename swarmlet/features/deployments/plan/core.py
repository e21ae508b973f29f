"""The pure core of a plan: `decide` turns a selected change and the facts about it into a frozen `Plan`.

It decides which risks a deploy has, whether its volumes get a snapshot, and in which stage its deployment begins.
Whether that deployment may begin is left to `gate`.

Invariant: a deployment goes without the snapshot that it wants only if its plan has the risk `cannot-be-undone`.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct, field

from swarmlet.api.schema.stacks import SentPathView
from swarmlet.features.deployments.plan.access import find_lost_protection
from swarmlet.features.deployments.plan.risks import find_downgrades, find_file_deletions, judge_snapshot, merge_risks
from swarmlet.features.deployments.undo.detached_data import find_detached_data
from swarmlet.model.databases import DatabaseConversion
from swarmlet.model.deployments import Deployment, DeploymentStatus, Risk, RiskKind
from swarmlet.model.ids import StackName, service_id
from swarmlet.model.images import ImageManifest
from swarmlet.model.snapshot_estimates import SnapshotEstimate
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.volume_claims import list_written_volumes
from swarmlet.model.volumes import Volume
from swarmlet.model.warnings import WarningText
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.outcome import ReconcileInput
from swarmlet.workloads.controllers.stacks.commands import StackChange, describe_deployment
from swarmlet.workloads.controllers.stacks.deployments import find_blocking_deployment
from swarmlet.workloads.controllers.volumes.provisioning import list_pending_conversions


class MountedFiles(Struct, frozen=True):
    """What a deploy does with the relative paths that it mounts."""

    sent: Sequence[SentPathView] = ()
    uploads: Sequence[ImageManifest] = ()
    """The bundles that the client has uploaded for this request."""
    missing: Mapping[str, str] = {}
    """The salts of the bundles that it must still upload. While there are any, the plan must not be committed."""


class PlanRequest(Struct, frozen=True):
    """A request to deploy a stack, with the changes that were selected for it."""

    deployment: Deployment
    """Its record, which is not activated yet."""
    change: StackChange
    after: ClusterState
    """The state with its services and secrets. It has no new deployment, and no new holds."""
    writes: Transaction = Transaction((), ())
    """All that is committed together with `change`, such as secrets and the digests of tags."""
    mounted_files: MountedFiles = MountedFiles()
    snapshot: bool | None = None
    """True for `--snapshot`, and False for `--no-snapshot`."""
    accepted_risks: Collection[str] = ()
    warnings: Sequence[WarningText] = ()
    """Those about a clone's restrictions, mounted files and images."""


class Precedents(NamedTuple):
    """What a stack's past means for a deploy."""

    risks: Sequence[Risk] = ()
    notices: Sequence[WarningText] = ()
    breaks_old_code: bool = False
    """Whether an earlier rehearsal calls for stopping the old tasks first."""
    memory_write: Transaction = Transaction((), ())
    """To be committed with the deployment's activation."""


class Findings(Struct, frozen=True):
    """The possible risks that only the Compose files or decrypted specs show. `decide` drops some of them."""

    open_access: Sequence[Risk] = ()
    """Access rules that no route applies, and empty passwords."""
    unlogged_replication: Sequence[Risk] = ()
    displacements: Sequence[Risk] = ()
    """Another project that replaces the stack, and each running service that is removed."""
    moved_databases: Sequence[Risk] = ()
    unsaved_upgrades: Sequence[Risk] = ()
    precedents: Precedents = Precedents()


class ConversionPlan(Struct):
    """The conversions that a deploy needs, and the risks by which it asks for them."""

    by_volume: dict[str, DatabaseConversion] = field(default_factory=dict)
    risks: list[Risk] = field(default_factory=list)


class ReplacedFiles(NamedTuple):
    """What becomes of the files outside volumes, with at most one entry for each service."""

    risks: Sequence[Risk] = ()
    notices: Sequence[str] = ()


class PlanFacts(Struct, frozen=True):
    """All that `decide` cannot learn from the state. The defaults describe a deploy about which nothing was found."""

    findings: Findings = Findings()
    snapshot_estimates: Sequence[SnapshotEstimate] = ()
    """The nodes' measurements of the volumes from `list_volumes_to_measure`."""
    conversions: ConversionPlan = field(default_factory=ConversionPlan)
    replaced_files: ReplacedFiles = ReplacedFiles()


class Plan(Struct, frozen=True):
    """What a deploy would do. Nothing of it is committed before the gate has read it."""

    before: ReconcileInput
    """The cluster for which it was made."""
    request: PlanRequest
    activated: Deployment | None
    """The deployment in its first stage. None if the stack already has these services."""
    is_blocked: bool
    """Whether a snapshot or a restore of the stack is in progress. The plan then lacks some measurements."""
    risks: Sequence[Risk]
    warnings: Sequence[WarningText]
    """Those about clones, replaced deployments, mounted files and images, which a dry run shows too."""
    saved_files: Sequence[str]
    """For each service whose old containers have files outside volumes, a sentence on how to fetch them."""
    memory_write: Transaction
    """What the stack remembers once the deployment is activated."""


def decide(inputs: ReconcileInput, request: PlanRequest, facts: PlanFacts) -> Plan:
    """Return the plan of a deploy. `inputs` must have the state for which the request's changes were selected."""
    state = inputs.state
    change = request.change
    precedents = facts.findings.precedents
    snapshot_risk = _judge_snapshot(inputs, request, facts)

    activated = None
    if change.awaited is not None:
        volumes = change.snapshot_volumes if snapshot_risk is None else ()
        conversions = tuple(facts.conversions.by_volume.values())
        record = request.deployment.model_copy(update={"is_known_to_break_old_code": precedents.breaks_old_code})
        # A rehearsal tries the plan that its deployment will get when it is queued again.
        if record.status is DeploymentStatus.REHEARSING:
            record = record.with_status(DeploymentStatus.QUEUED, inputs.now)
        activated = describe_deployment(state, change, record, inputs.now, volumes, conversions)

    risks = []
    if not is_disposable(state, change.stack):
        risks = merge_risks(_find_risks(state, request, facts, snapshot_risk))
        risks += facts.replaced_files.risks
    return Plan(
        before=inputs,
        request=request,
        activated=activated,
        is_blocked=find_blocking_deployment(state, change.stack) is not None,
        risks=risks,
        warnings=[*precedents.notices, *request.warnings],
        saved_files=facts.replaced_files.notices,
        memory_write=precedents.memory_write,
    )


def is_disposable(state: ClusterState, stack: StackName) -> bool:
    """Return whether a stack's data is only a copy, so that its deploys have neither risks nor snapshots."""
    return state.is_copy(stack)


def wants_snapshot(state: ClusterState, deployment: Deployment, option: bool | None) -> bool:
    """Return whether a stack's volumes should get a snapshot, if a deploy starts a task. See `PlanRequest.snapshot`."""
    if is_disposable(state, deployment.stack):
        return False
    # Going without one is like accepting a risk, which neither a commit nor a coding agent may do.
    return not (deployment.origin.is_user and option is False)


def needs_data_measurements(state: ClusterState, request: PlanRequest) -> bool:
    """Return whether a plan needs the sizes of volumes and the versions of databases."""
    # A blocked deployment is planned again before it is activated.
    return request.change.awaited is not None and find_blocking_deployment(state, request.change.stack) is None


def list_volumes_to_measure(state: ClusterState, request: PlanRequest) -> list[Volume]:
    """Return the volumes for which `PlanFacts` needs the estimate of a snapshot."""
    volumes = _list_judged_volumes(state, request)
    if not volumes:
        return []
    # A volume that the deploy converts to btrfs gets its snapshot afterwards, and then nothing is copied.
    converted_names = list_pending_conversions(request.after, list_services(request.after, request.change.stack))
    return [volume for volume in volumes if volume.name not in converted_names]


def _list_judged_volumes(state: ClusterState, request: PlanRequest) -> list[Volume]:
    if not needs_data_measurements(state, request):
        return []
    return [state.volumes[volume.name].value for volume in request.change.snapshot_volumes]


def _judge_snapshot(inputs: ReconcileInput, request: PlanRequest, facts: PlanFacts) -> Risk | None:
    """Return the risk of going without the snapshot that a deploy wants, if that cannot be taken."""
    volumes = _list_judged_volumes(inputs.state, request)
    if not volumes:
        return None
    is_requested = request.snapshot is True
    stack = request.change.stack
    return judge_snapshot(inputs, stack, volumes, facts.snapshot_estimates, is_time_limited=not is_requested)


def _find_risks(
    before: ClusterState, request: PlanRequest, facts: PlanFacts, snapshot_risk: Risk | None
) -> Iterator[Risk]:
    """Yield the ways in which a deploy could lose data or open routes. Each needs an approval."""
    after = request.after
    stack = request.change.stack
    findings = facts.findings
    yield from find_lost_protection(before, after)
    yield from findings.open_access
    yield from find_file_deletions(request.mounted_files.sent)
    yield from find_downgrades(before, after, stack)
    yield from facts.conversions.risks
    yield from findings.unlogged_replication

    detachments = [*find_detached_data(before, after, stack), *findings.moved_databases]
    detached_names = {risk.subject for risk in detachments}
    for risk in findings.displacements:
        # A risk about a removed service's volume covers its removal too.
        if risk.kind is RiskKind.REMOVES_SERVICES:
            removed = before.services[service_id(stack, risk.subject)].value
            if not detached_names.isdisjoint(list_written_volumes(before, removed)):
                continue
        yield risk
    # A conversion takes the data to the place where the new version looks for it.
    yield from (risk for risk in detachments if risk.subject not in facts.conversions.by_volume)

    if snapshot_risk is not None:
        yield snapshot_risk
    # With --no-snapshot, the user has already chosen to go without one.
    if request.snapshot is not False:
        yield from findings.unsaved_upgrades
    yield from findings.precedents.risks
