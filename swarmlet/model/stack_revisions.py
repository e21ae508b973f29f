"""The history of a stack: one revision for each deploy that has changed it, and for each rollback.

A revision holds everything that a rollback needs, so it does not depend on the histories of its services. It is
deleted with its stack. `Stack.revision_number` names the current one.
"""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import RevisionHash, StackName, VolumeId
from swarmlet.model.revisions import RevisionOutcome
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.texts import CiphertextBase64, EncryptedText, PublicName

STACK_REVISIONS = "stack-revisions/"
SPECS = "specs/"
"""Service specs, shared by the stack revisions that have them: see `references`."""


class PendingStep(StrEnum):
    """What must end before the services of a stack revision may start."""

    NONE = ""
    SNAPSHOT = "snapshot"
    """The changed services may not start until the volumes have a snapshot."""
    RESTORE = "restore"
    """The data is being restored. The revision becomes current in the transaction that commits the restored volumes."""
    STOP = "stop"
    """No service may start until the tasks that ran before the restore have stopped."""


class SnapshotRef(FrozenModel):
    """A named snapshot of a volume."""

    volume: VolumeId
    name: PublicName


class StackRevision(StoredModel, key=STACK_REVISIONS + "{stack}/{number}"):
    """One release of a stack. Times are Unix times, and services are named without their stack."""

    stack: StackName
    number: int = Field(ge=1)
    services: dict[PublicName, ServiceSpec]
    """The specs with pinned images, as they last ran: later scaling and secret rotations are included."""
    source: CiphertextBase64 = Field(default="", repr=False)
    """The encrypted Compose files and variables (`workloads.encryption.sources`). Empty if they are not known."""
    author: PublicName = ""
    """Who deployed it. Empty if the cluster created the revision itself."""
    commit: PublicName = ""
    """The Git commit of its files, if the deploy has named one."""
    is_edit: bool = False
    """Whether its files were edited in the cluster, so that the project's directory may lack the changes."""
    created_at: float
    applied_at: float = 0.0
    """When its services were allowed to start; 0 until then."""
    ended_at: float = 0.0
    """When `outcome` was decided."""
    outcome: RevisionOutcome = RevisionOutcome.ROLLING
    reason: EncryptedText = ""
    """Why it has failed."""
    changed: dict[PublicName, RevisionHash] = Field(default_factory=dict)
    """The services whose tasks this revision replaces, each with its new service revision."""
    inherited: tuple[PublicName, ...] = ()
    """The services in `changed` whose rollout an earlier stack revision began but did not complete."""
    data_writers: tuple[PublicName, ...] = ()
    """The changed services that may migrate data: services that run once, and new images that write to a volume."""
    completed: tuple[PublicName, ...] = ()
    """The services that have run to completion, which a rollback to this revision does not run again."""
    snapshots: dict[PublicName, SnapshotRef] = Field(default_factory=dict)
    """The data as it was just before this revision, by volume."""
    pending: PendingStep = PendingStep.NONE
    operations: tuple[PublicName, ...] = ()
    """The volume operations of the pending step."""
    rollback_to: int = 0
    """For a rollback, the number of the earlier revision."""
    data_at: float = 0.0
    """For a rollback with data, the time of the restored data."""
    notes: tuple[EncryptedText, ...] = ()
    """For a rollback, messages about the changes that it does not undo."""
