"""The history of a stack: one deployment for each attempt to deploy it or to roll it back.

A deployment exists from the request on, and moves through the statuses of `TRANSITIONS` until it has an outcome.

It is *activated* by the one transaction that gives the stack its services. Until then it has changed nothing. An
activated deployment holds everything that a rollback to it needs. `Stack.deployment` names the current one.
"""

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Self

from pydantic import Field

from swarmlet.model.databases import DatabaseConversion
from swarmlet.model.frozen import FieldOf, FrozenModel, StoredModel
from swarmlet.model.ids import NodeId, RevisionHash, StackName, VolumeId
from swarmlet.model.maintenance_window import parse_window
from swarmlet.model.probation import Probation, Regression, Symptom
from swarmlet.model.rehearsals import DataChange, FindingKind, RehearsalOutcome, RehearsalReport, RollbackVerdict
from swarmlet.model.secrets import Ciphertext
from swarmlet.model.spec import ServiceSpec, TaskTemplate
from swarmlet.model.texts import CiphertextBase64, EncryptedText, PublicLocation, PublicName
from swarmlet.model.updates import ImageUpdate

DEPLOYMENTS = "deployments/"
DEPLOYMENT_INPUTS = "deployment-inputs/"
SAVED_DATA = "saved-data/"
SAVED_DATA_LEVEL = 2
LAST_RELEASE_ID = "removed"
SPECS = "specs/"
"""Service specs, shared by the deployments that have them: see `references`."""
TIMELINE_ENTRIES_MAX = 30
MESSAGE_CHARACTERS_MAX = 200


class DeploymentStatus(StrEnum):
    """The stage that a deployment is in, or its outcome. The values are the words that users see."""

    # Before the activation.
    BUILDING = "building"
    """Its client reads the project's files and builds the images."""
    QUEUED = "queued"
    """The leader plans it as soon as no snapshot or restore of the stack is in progress."""
    REHEARSING = "rehearsing"
    HELD = "held"
    """It has risks that nobody has approved."""
    RESTORING = "restoring"
    """A rollback restores data. It is activated in the transaction that commits the restored volumes."""

    # After the activation.
    SNAPSHOTTING = "snapshotting"
    """The changed services may not start until the volumes have a snapshot."""
    STOPPING = "stopping"
    """No service may start until the earlier tasks have stopped, after a restore or for `Deployment.avoids_overlap`."""
    CONVERTING = "converting"
    """The changed services are stopped until the data of `Deployment.conversions` has its new format."""
    ROLLING_OUT = "rolling out"
    OBSERVING = "observing"
    """All new tasks are ready, and must stay so through their observation window."""
    ROLLING_BACK = "rolling back"
    """It has failed or was cancelled, and the rollback has no outcome yet."""

    # Outcomes.
    HEALTHY = "healthy"
    FAILED = "failed"
    ROLLED_BACK = "rolled back"
    """It has failed or was cancelled, and the earlier services are healthy again."""
    SUPERSEDED = "superseded"
    CANCELLED = "cancelled"
    UNCHANGED = "unchanged"
    """The stack already had these services."""
    REHEARSED = "rehearsed"
    """It has worked in its rehearsal, perhaps with risks, and was not meant to go further."""
    NOT_REHEARSED = "not rehearsed"
    """It was only to be rehearsed, and that was not possible."""
    NOT_STARTED = "not started"
    """It has changed services that are stopped. It gets another outcome once they are started."""

    @property
    def is_waiting(self) -> bool:
        """Whether the deployment has changed nothing so far, so that it can simply be dropped."""
        return self in (self.BUILDING, self.QUEUED, self.REHEARSING, self.HELD)

    @property
    def blocks_volumes(self) -> bool:
        """Whether a snapshot, conversion or restore is in progress, so that no other deployment may be activated."""
        return self in (self.RESTORING, self.SNAPSHOTTING, self.STOPPING, self.CONVERTING)

    @property
    def is_rolling_out(self) -> bool:
        """Whether the deployment's tasks may start, and are not known to be healthy yet."""
        return self in (self.ROLLING_OUT, self.OBSERVING)

    @property
    def is_failure(self) -> bool:
        """Whether the deployment has not worked, whatever has become of its rollback."""
        return self in (self.ROLLING_BACK, self.FAILED, self.ROLLED_BACK)

    @property
    def is_outcome(self) -> bool:
        """Whether the deployment has ended. The current one's outcome can still change, as after a crash loop."""
        return not (self.is_waiting or self.blocks_volumes or self.is_rolling_out or self is self.ROLLING_BACK)


_Status = DeploymentStatus
_FIRST_STAGES = (_Status.SNAPSHOTTING, _Status.STOPPING, _Status.ROLLING_OUT)
_PLANNED = (_Status.REHEARSING, _Status.HELD, *_FIRST_STAGES, _Status.UNCHANGED)
_DROPPED = (_Status.FAILED, _Status.CANCELLED, _Status.SUPERSEDED)
_UNDONE = (_Status.ROLLING_BACK, _Status.SUPERSEDED)
_JUDGED = (_Status.HEALTHY, _Status.NOT_STARTED, _Status.FAILED, _Status.ROLLING_BACK, _Status.CANCELLED)

TRANSITIONS: Mapping[DeploymentStatus, tuple[DeploymentStatus, ...]] = {
    # Every record begins as `building`. It is first stored with a later status if it needs no client.
    _Status.BUILDING: (_Status.QUEUED, *_PLANNED, _Status.RESTORING, *_DROPPED),
    _Status.QUEUED: (*_PLANNED, _Status.REHEARSED, _Status.NOT_REHEARSED, *_DROPPED),
    _Status.REHEARSING: (_Status.QUEUED, *_DROPPED),
    _Status.HELD: (_Status.QUEUED, *_DROPPED),
    _Status.RESTORING: (_Status.STOPPING, _Status.FAILED, _Status.CANCELLED),
    _Status.SNAPSHOTTING: (_Status.CONVERTING, _Status.ROLLING_OUT, *_UNDONE),
    _Status.STOPPING: (_Status.CONVERTING, _Status.ROLLING_OUT, *_UNDONE),
    _Status.CONVERTING: (_Status.ROLLING_OUT, *_UNDONE),
    _Status.ROLLING_OUT: (_Status.OBSERVING, *_JUDGED, _Status.SUPERSEDED),
    # It does not return to `rolling out`, which a crashing task would cause with each restart.
    _Status.OBSERVING: (*_JUDGED, _Status.SUPERSEDED),
    _Status.ROLLING_BACK: (_Status.ROLLED_BACK, _Status.FAILED),
    # These outcomes can change while the deployment, or its automatic rollback, is its stack's current one.
    _Status.NOT_STARTED: (_Status.ROLLING_OUT, _Status.OBSERVING, *_JUDGED),
    _Status.FAILED: (_Status.ROLLING_OUT, _Status.OBSERVING, *_JUDGED, _Status.ROLLED_BACK),
    _Status.HEALTHY: (_Status.ROLLING_BACK, _Status.FAILED),
}
"""The statuses that may follow each status. One without a row is final. `Deployment.with_status` enforces this."""


class IllegalTransition(ValueError):
    """A deployment was to get a status that cannot follow its present one. That is a bug."""


class DeploymentKind(StrEnum):
    """What a deployment gives its stack."""

    RELEASE = "release"
    """The services of Compose files."""
    ROLLBACK = "rollback"
    """The services of an earlier deployment, on the present data."""
    SERVICE_ROLLBACK = "service rollback"
    """An earlier revision of one service."""
    RESTORE = "restore"
    """Earlier data, with the services that ran on it."""


class Origin(StrEnum):
    """What has requested a deployment."""

    USER = "user"
    """A person or a script."""
    GIT = "git"
    """A commit in a repository that the stack follows."""
    MCP = "mcp"
    """A coding agent."""
    UPDATE = "update"
    """An automatic update of images."""
    TEMPLATE = "template"
    """A person or a script that installs a template."""
    CLUSTER = "cluster"
    """The cluster itself, as for an automatic rollback."""

    @property
    def is_user(self) -> bool:
        """Whether the author has asked for this very deployment, and may therefore accept its risks."""
        return self in (self.USER, self.TEMPLATE)


class RiskKind(StrEnum):
    """A way in which a deployment could lose data, or do other harm that its rollout would not notice."""

    DELETES_FILES = "deletes-files"
    DETACHES_DATA = "detaches-data"
    CANNOT_BE_UNDONE = "cannot-be-undone"
    DOWNGRADES = "downgrades"
    """Its files name an older image than an update has deployed."""
    CONVERTS_DATA = "converts-data"
    OPENS_ACCESS = "opens-access"
    """Routes would be served without access rules that they have had, or that may be defined elsewhere."""
    REMOVES_SERVICES = "removes-services"
    """Its files lack services that run, as after a forgotten `--profile` or `-f`."""
    OTHER_PROJECT = "other-project"
    """Its files belong to another project that has the same name."""
    CHANGES_PASSWORD = "changes-password"
    """A database is already initialized, and so ignores the new password that its clients may get."""
    LOSES_WRITES = "loses-writes"
    """A failover would lose the writes that a replicated service keeps in memory."""
    STARTS_EMPTY = "starts-empty"
    """A new volume has the name of a removed one that has backups."""

    # It undoes someone's decision.
    REPEATS_UNDONE = "repeats-undone"
    """A restore has undone this release."""
    REPLACES_EDIT = "replaces-edit"
    REVERTS_SECRET = "reverts-secret"
    """It brings back a value that a rotation has replaced."""
    SUPERSEDES = "supersedes"
    """It drops a waiting deployment whose changes it may lack."""

    # Found by a rehearsal.
    LOSES_DATA = "loses-data"
    CHANGES_DATA = "changes-data"
    BREAKS_REQUESTS = "breaks-requests"
    LONG_LOCK = "long-lock"
    UNSAFE_ROLLBACK = "unsafe-rollback"
    """The current release fails on the data that the new one leaves."""
    NOT_REHEARSED = "not-rehearsed"
    FAILED_REHEARSAL = "failed-rehearsal"
    """The release has failed in the rehearsal of another deployment."""


class Risk(FrozenModel):
    """A reason why a deployment needs an approval."""

    kind: RiskKind
    subject: PublicName
    """The volume or the stack whose data is at risk."""
    text: EncryptedText
    measurement: EncryptedText = ""
    """Figures that differ from one plan to the next. Unlike a change of `text`, that does not void an approval."""
    awaited_volumes: tuple[PublicName, ...] = ()
    """Volumes whose data is not available. The risk ends without an approval when all of them are back."""

    @property
    def id(self) -> str:
        """The name by which an approval refers to the risk."""
        return f"{self.kind}:{self.subject}"


class Approval(FrozenModel):
    """The acceptance of one risk of one deployment."""

    risk: PublicName
    author: PublicName
    at: float


class Rehearsal(FrozenModel):
    """The rehearsal that was requested for a deployment."""

    applies: bool
    """Whether the deployment continues after it has passed."""
    is_for_preview: bool = False
    """Whether it compares a pull request with the stack whose data its preview has. No outcome stops a preview."""
    clone: PublicName = ""
    """The clone of the latest attempt."""
    attempts: int = 0
    """Each new leader starts again with a new clone."""
    report: RehearsalReport | None = None
    trial_ends_at: float = 0.0
    """When its trial ends or has ended. 0 if none has begun before the deployment's activation."""
    trial_clones: tuple[PublicName, ...] = ()
    """The clones of its trial, while that runs."""


class StatusChange(FrozenModel):
    """The time at which a deployment got a status."""

    status: DeploymentStatus
    at: float


class SnapshotRef(FrozenModel):
    """A named snapshot of a volume."""

    volume: VolumeId
    name: PublicName


class WatchStep(StrEnum):
    """The steps of a `TrafficWatch`, in order. In those that end in `-ing`, the leader awaits the nodes' answers."""

    STARTING = "starting"
    RUNNING = "running"
    CHECKING = "checking"
    """The deployment has failed, and its tasks still run."""
    CHECKED = "checked"
    CONFIRMING = "confirming"
    """The restore is about to replace the data, and all tasks have stopped."""
    CONFIRMED = "confirmed"
    ENDED = "ended"
    """A restore could lose something, or that cannot be ruled out."""


class TrafficWatch(FrozenModel):
    """The measurement that shows whether returning to a deployment's snapshot would lose anything."""

    step: WatchStep
    since: float
    """When the step began."""
    nodes: tuple[NodeId, ...] = ()
    """The nodes that have recorded the stack's traffic since before the snapshot."""
    finding: EncryptedText = ""
    """Why it has ended, as a clause."""


class RestorePointKind(StrEnum):
    """The way in which a stack's data was saved."""

    SNAPSHOT = "snapshot"
    """Just before a deployment."""
    POINT = "point"
    """One of the periodic snapshots of btrfs volumes."""
    BACKUP = "backup"
    REPLACED = "replaced"
    """The data that a restore has replaced."""
    DIVERGED = "diverged"
    """The data with which a node has returned, after a failover or a restore had gone on without it."""


class RestoreRecord(FrozenModel):
    """What a restore was asked for, by which a repeated request is recognized."""

    stack: StackName
    """The stack whose data it restores, which for a clone is the parent."""
    point: PublicName
    """The id of the restore point."""
    kind: RestorePointKind
    taken_at: float
    words: EncryptedText
    """How the user has named it, such as `at 10 minutes ago`."""
    volumes: tuple[PublicName, ...] = ()
    clone: PublicName = ""
    """For a refresh from another stack: the temporary clone on which that stack's data is sanitized."""


class Deployment(StoredModel, key=DEPLOYMENTS + "{stack}/{number}"):
    """One attempt to change a stack. Times are Unix times, and services are named without their stack."""

    # The request.
    stack: StackName
    number: int = Field(ge=1)
    created_at: float
    origin: Origin = Origin.USER
    author: PublicName = ""
    """Empty if the cluster has created the deployment itself."""
    commit: PublicName = ""
    """The Git commit of its files, if the request has named one."""
    message: EncryptedText = ""
    """The first line of that commit's message."""
    commit_author: EncryptedText = ""
    source: CiphertextBase64 = Field(default="", repr=False)
    """The encrypted Compose files and variables (`workloads.encryption.sources`). Empty if they are not known."""
    promoted_from: PublicName = ""
    promoted_number: int = 0
    """If it is a promotion: the stack and the deployment whose files and images it has."""
    is_edit: bool = False
    """Whether its files were edited in the cluster, so that the project's directory may lack the changes."""
    updates: tuple[ImageUpdate, ...] = ()
    """If it is an update: the images that it replaces. It then changes nothing else."""
    window: PublicName = ""
    """For an automatic update, the maintenance window outside which it is not activated without an approval."""
    ripe_at: float = 0.0
    """For an automatic update, when its delay ends. The updater resets this once it has checked the images again."""

    # Its progress.
    status: DeploymentStatus = DeploymentStatus.BUILDING
    timeline: tuple[StatusChange, ...] = ()
    reason: EncryptedText = ""
    """Why it has not become healthy. Every reader of the stack sees this, so it never quotes a file."""
    failed_task: PublicName = ""
    """The task that has made it fail, if one has."""
    ended_at: float = 0.0
    """When it got its outcome; 0 while it has none."""
    has_stalled: bool = False
    """Whether it has failed for lack of progress, or could not be rolled back, while its rollouts keep trying."""

    # What its plan and its rehearsal have found.
    warnings: tuple[EncryptedText, ...] = ()
    risks: tuple[Risk, ...] = ()
    approvals: tuple[Approval, ...] = ()
    rehearsal: Rehearsal | None = None
    is_known_to_break_old_code: bool = False
    """Whether the rehearsal of another deployment has found a rollback from this release unsafe."""
    reserved_images: tuple[PublicLocation, ...] = ()
    """The images and uploads that the registry must keep while the deployment waits, as `NAME@DIGEST`."""

    # What its activation has done.
    position: int = 0
    """Its place in the order of activations, from 1. A slow build can be activated after a higher number."""
    activated_at: float = 0.0
    applied_at: float = 0.0
    """When its services were allowed to start; 0 until then."""
    services: dict[PublicName, ServiceSpec] = Field(default_factory=dict)
    """The specs with pinned images, as they last ran: later scaling and secret rotations are included."""
    changed: dict[PublicName, RevisionHash] = Field(default_factory=dict)
    """The services whose tasks this deployment replaces, each with its new revision."""
    inherited: tuple[PublicName, ...] = ()
    """The services in `changed` whose rollout an earlier deployment began but did not complete."""
    adjusted: tuple[PublicName, ...] = ()
    """The other services that must become healthy: those that it scales, starts, reconfigures or retries."""
    image_ids: dict[PublicLocation, tuple[PublicName, ...]] = Field(default_factory=dict)
    """What the names of its images without a digest stood for when it became healthy."""
    database_servers: tuple[PublicName, ...] = ()
    """The services that are named like a database server. Only an examination shows that they are one."""
    completed: tuple[PublicName, ...] = ()
    """The services that have run to completion, which a rollback to this deployment does not run again."""
    snapshots: dict[PublicName, SnapshotRef] = Field(default_factory=dict)
    """The data as it was just before this deployment, by volume."""
    conversions: tuple[DatabaseConversion, ...] = ()
    """The databases that get another major version. Their data is converted if, and only if, `applied_at` is set."""
    stops_requested_at: float = 0.0
    """When tasks were last asked to stop, for its snapshot, the restore of that or `avoids_overlap`; 0 if none were."""
    is_quiescent: bool = False
    """Whether nothing could change the data from its snapshot on, except for this deployment's own tasks."""
    next_generations: dict[PublicName, int] = Field(default_factory=dict)
    """Unused. Data of version 2 has it, and its nodes read it."""
    watch: TrafficWatch | None = None
    """None if its stack's traffic is not measured. The cluster then never restores its snapshot unasked."""
    operations: tuple[PublicName, ...] = ()
    """The volume operations of its snapshot, conversion or restore, while they run."""
    probation: Probation | None = None
    """None until it is healthy, and for a copy."""
    rolled_back_by: int = 0
    """The number of the deployment by which the cluster has undone this one."""

    # Only for a rollback.
    rollback_to: int = 0
    """The number of the earlier deployment that the whole stack returns to. 0 if only a saved cluster state has it."""
    rolled_back_service: PublicName = ""
    """The service, if only one returns to an earlier revision."""
    data_at: float = 0.0
    """The time of the restored data, or 0 if none is restored."""
    restore: RestoreRecord | None = None
    """Set for a restore, and for the first deployment of a clone that a restore has made."""
    notes: tuple[EncryptedText, ...] = ()
    """Messages about the changes that it does not undo."""

    @property
    def kind(self) -> DeploymentKind:
        """What it gives its stack. No other code infers that from the fields."""
        if self.data_at:
            return DeploymentKind.RESTORE
        if self.rolled_back_service:
            return DeploymentKind.SERVICE_ROLLBACK
        return DeploymentKind.ROLLBACK if self.rollback_to else DeploymentKind.RELEASE

    @property
    def is_rollback(self) -> bool:
        """Whether it returns the stack, or one service, to an earlier state, with or without its data."""
        return self.kind is not DeploymentKind.RELEASE

    @property
    def is_automatic_rollback(self) -> bool:
        """Whether the cluster has made it to undo a deployment that has failed or regressed."""
        return self.is_rollback and self.origin is Origin.CLUSTER

    @property
    def is_restore(self) -> bool:
        """Whether it replaces the stack's data."""
        return self.kind is DeploymentKind.RESTORE

    @property
    def refresh_clone(self) -> str:
        """For a restore that brings another stack's data, the clone that sanitizes it. Otherwise empty."""
        return self.restore.clone if self.restore else ""

    @property
    def refreshed_from(self) -> str:
        """For such a restore, the other stack. Otherwise empty."""
        return self.restore.stack if self.restore and self.restore.clone else ""

    @property
    def awaits_clone(self) -> bool:
        """Whether it is such a restore, and has not begun to copy the sanitized data."""
        return bool(self.refresh_clone) and self.status is DeploymentStatus.RESTORING and not self.operations

    @property
    def is_activated(self) -> bool:
        """Whether it is, or once was, its stack's current deployment."""
        return self.position > 0

    @property
    def has_started(self) -> bool:
        """Whether its services have been allowed to start."""
        return self.applied_at > 0

    @property
    def started_at(self) -> float:
        """Since when the stack's data has been this deployment's; 0 if it never was."""
        return self.activated_at if self.is_restore else self.applied_at

    @property
    def saved_data_id(self) -> str:
        """The name of the data from just before it. Unlike its number, no later stack of the same name reuses it."""
        return name_saved_data(self.number, self.created_at)

    @property
    def is_only_rehearsal(self) -> bool:
        """Whether it will never be activated, and so neither supersedes another deployment nor is superseded."""
        return self.rehearsal is not None and not self.rehearsal.applies

    @property
    def binding_report(self) -> RehearsalReport | None:
        """The report of its rehearsal, unless that only informs, as for a preview."""
        return self.rehearsal.report if self.rehearsal and not self.rehearsal.is_for_preview else None

    @property
    def breaks_old_code(self) -> bool:
        """Whether a rehearsal has shown that the earlier release fails on the data that this one leaves."""
        if self.is_known_to_break_old_code:
            return True
        return self.binding_report is not None and self.binding_report.rollback is RollbackVerdict.UNSAFE

    @property
    def data_change(self) -> DataChange:
        """What its rehearsal has shown of its effect on the shape of the data."""
        return self.binding_report.data_change if self.binding_report else DataChange.UNKNOWN

    @property
    def regression(self) -> Regression | None:
        """The harm that it has done since it became healthy, if any."""
        return self.probation.regression if self.probation else None

    @property
    def endangers_old_code(self) -> bool:
        """Whether the earlier release is known or likely to misread the data once this one has run."""
        has_damaged_data = self.regression is not None and self.regression.symptom is Symptom.LATE_DAMAGE
        return self.breaks_old_code or self.data_change is DataChange.REWRITTEN or has_damaged_data

    @property
    def is_in_trial(self) -> bool:
        """Whether it is an automatic update that has passed its rehearsal, and is being tried on clones."""
        is_rehearsing = self.status is DeploymentStatus.REHEARSING
        return is_rehearsing and self.rehearsal is not None and self.rehearsal.trial_ends_at > 0

    @property
    def avoids_overlap(self) -> bool:
        """Whether all old tasks of its changed services stop before any new one starts, and may change the data."""
        return self.breaks_old_code or bool(self.conversions)

    @property
    def is_planned(self) -> bool:
        """Whether the cluster has accepted its files."""
        early_ends = (DeploymentStatus.FAILED, DeploymentStatus.CANCELLED, DeploymentStatus.SUPERSEDED)
        statuses = {change.status for change in self.timeline}
        return bool(statuses.difference((DeploymentStatus.BUILDING, *early_ends)))

    @property
    def unapproved_risks(self) -> list[Risk]:
        """The risks that keep it from being activated."""
        approved_ids = {approval.risk for approval in self.approvals}
        return [risk for risk in self.risks if risk.id not in approved_ids]

    def awaits_window(self, now: float) -> bool:
        """Return whether it is an automatic update that waits for its delay or its maintenance window."""
        is_due = self.status is DeploymentStatus.QUEUED and bool(self.window) and not self.approvals
        if not is_due or not self.ripe_at:
            return is_due and not parse_window(self.window).contains(now)
        # It is rehearsed early, and a finding holds it at once.
        return self.binding_report is not None and self.binding_report.outcome is RehearsalOutcome.PASSED

    def with_commit_details(self, message: str, commit_author: str) -> Self:
        """Return a copy that has these details if it lacked them, as when it was opened before its checkout."""
        details = {"message": self.message or message, "commit_author": self.commit_author or commit_author}
        return self.model_copy(update=details)

    def can_become(self, status: DeploymentStatus) -> bool:
        """Return whether it has a status, or may get it next."""
        return status is self.status or status in TRANSITIONS.get(self.status, ())

    def with_status(self, status: DeploymentStatus, now: float, /, **fields: FieldOf["Deployment"]) -> Self:
        """Return a copy with a status and other changed fields. A new status is added to the timeline.

        Raises:
            IllegalTransition: If `TRANSITIONS` lacks the step.
        """
        if not self.can_become(status):
            raise IllegalTransition(
                f"deployment {self.number} of {self.stack} is {self.status}, and cannot be {status}"
            )
        if self.timeline and status is self.status:
            return self.model_copy(update=fields)
        # A flapping deployment keeps the beginning of its timeline, and its latest status.
        earlier_changes = self.timeline[: TIMELINE_ENTRIES_MAX - 1]
        timeline = (*earlier_changes, StatusChange(status=status, at=now))
        ended_at = now if status.is_outcome else 0.0
        return self.model_copy(update={"status": status, "timeline": timeline, "ended_at": ended_at, **fields})


class DeploymentInput(StoredModel, key=DEPLOYMENT_INPUTS + "{stack}/{number}/{part}"):
    """A part of the request of a waiting deployment, from which any leader can continue it. It includes secrets."""

    stack: StackName
    number: int
    part: int
    content: Ciphertext


def list_found_risks(stack: str, report: RehearsalReport) -> list[Risk]:
    """Return one risk for each kind of harm that a rehearsal has found."""
    texts = {}
    for kind in FindingKind:
        findings = [finding for finding in report.findings if finding.kind is kind]
        if findings and kind is not FindingKind.NOTE:
            remainder = ", and more in the rehearsal's report" if len(findings) > 1 else ""
            texts[RiskKind(kind)] = f"{findings[0].subject} {findings[0].change}{remainder}."
    if report.rollback is RollbackVerdict.UNSAFE:
        texts[RiskKind.UNSAFE_ROLLBACK] = report.rollback_reason
    return [Risk(kind=kind, subject=stack, text=text) for kind, text in texts.items()]


class SavedData(StoredModel, key=SAVED_DATA + "{stack}/{id}"):
    """What a restore must know of the snapshots of one deployment. It outlasts the history and the stack.

    A removed stack whose volumes stay also has one with the id `LAST_RELEASE_ID`, for the data that it has left.
    """

    stack: StackName
    id: PublicName
    stack_created: int
    """The store revision that created the stack. Deployment numbers begin again with each."""
    successor: Deployment | None = None
    """The number, times and snapshots of the deployment that came after the data."""
    release: Deployment | None = None
    """The deployment that ran on the data, if that is known."""
    nodes: tuple[NodeId, ...] = ()
    """Where the snapshots were taken."""


def name_saved_data(number: int, created_at: float) -> str:
    """Return the permanent id of the data from just before a deployment."""
    return f"before-{number}-{int(created_at):x}"


def find_undone(activated: Sequence[Deployment]) -> set[int]:
    """Return the numbers of the deployments that rollbacks and restores have undone, and not returned to since.

    Args:
        activated: A stack's deployments, in the order of their activation.
    """
    undone = set[int]()
    for index, deployment in enumerate(activated):
        if not deployment.is_rollback:
            continue
        service = deployment.rolled_back_service
        for earlier in reversed(activated[:index]):
            if earlier.number == deployment.rollback_to:
                undone.discard(earlier.number)
                break
            # The rollback of one service undoes the deployments that had the template which it has reverted.
            if service and _get_template(earlier, service) != _get_template(activated[index - 1], service):
                break
            undone.add(earlier.number)
    return undone


def _get_template(deployment: Deployment, service: str) -> TaskTemplate | None:
    spec = deployment.services.get(service)
    return spec.template if spec else None
