"""Clones: isolated copies of running stacks, with their data.

A clone is an ordinary stack with a `Clone` record of the same name. The record keeps the stack isolated across
deploys, and outlives it until its volumes are deleted.
"""

from enum import StrEnum

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import StackName
from swarmlet.model.service.job import OneOffOverrides
from swarmlet.model.texts import EncryptedText, PublicLocation, PublicName

CLONES = "clones/"


class CloneAllowance(StrEnum):
    """Something of its parent that a clone gets only on request."""

    OUTBOUND = "outbound"
    """Connections to the outside."""
    PORTS = "ports"
    """Published ports, under free numbers."""
    SCHEDULES = "schedules"
    NETWORKS = "networks"
    """The networks that the parent shares with other stacks."""


class CloneStep(StrEnum):
    """The progress of a clone."""

    COPYING = "copying"
    SANITIZING = "sanitizing"
    """Only the services that the sanitizer needs are running."""
    CREATED = "created"
    FAILED = "failed"


class Sanitizer(FrozenModel):
    """A command that removes personal data from a clone, before the services that could reveal it start."""

    service: PublicName
    overrides: OneOffOverrides


class Clone(StoredModel, key=CLONES + "{name}"):
    """The origin, the isolation and the lifetime of a cloned stack. Times are Unix times."""

    name: StackName
    parent: StackName
    author: PublicName
    created_at: float
    expires_at: float | None = None
    data_at: float
    """The time of the oldest data that it was filled with."""
    allowances: tuple[CloneAllowance, ...] = ()
    has_routes: bool = True
    preview_of: PublicName = ""
    """For the preview of a pull request, the stack that follows its repository."""
    domain: PublicLocation = ""
    """If set, its hosts are directly under this domain instead of under the parent's hosts."""
    sanitizer: Sanitizer | None = None
    step: CloneStep = CloneStep.COPYING
    step_since: float
    operations: tuple[PublicName, ...] = ()
    """The volume operations that fill it."""
    warnings: tuple[EncryptedText, ...] = ()
    """The data of the parent that it lacks, or has from another time."""
    lacks_database: bool = False
    """A database of the parent starts empty in it."""
    error: EncryptedText = ""
