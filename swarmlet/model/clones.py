"""Clones: isolated copies of running stacks, with their data.

A clone is an ordinary stack with a `Clone` record of the same name. The record keeps the stack isolated across
deploys and rollbacks, and outlives it until its volumes are deleted.

Another stack can take the parent's name. So a clone owns all that it got from its parent, and only
`ClusterState.find_parent` leads from a clone to a stack.
"""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import StackName
from swarmlet.model.policy import SecurityPolicy
from swarmlet.model.service.callers import AllowedSource
from swarmlet.model.service.ingress import HttpPolicy
from swarmlet.model.service.job import OneOffOverrides
from swarmlet.model.service.placement import Constraint, ServiceAffinity
from swarmlet.model.spec import PublishedPort
from swarmlet.model.texts import EncryptedSpecText, EncryptedText, PublicLocation, PublicName
from swarmlet.model.volumes import VolumeOptions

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


class OriginalService(FrozenModel):
    """The restrictions of one of the parent's services, with the clone's names for services, networks and volumes."""

    allow_from: tuple[AllowedSource, ...] | None = None
    isolated: bool = True
    shared_networks: tuple[PublicName, ...] = ()
    ports: tuple[PublishedPort, ...] = ()
    """The ports that the clone may publish."""
    public_ports: tuple[int, ...] = ()
    """The container ports that the parent publishes to all clients that `allow_from` admits."""
    constraints: tuple[Constraint, ...] = ()
    affinities: tuple[ServiceAffinity, ...] = ()
    volumes: tuple[PublicName, ...] = ()
    volume_options: dict[PublicName, VolumeOptions] = Field(default_factory=dict)


class OriginalRoute(FrozenModel):
    """A route on one of the parent's hosts."""

    host: PublicLocation
    copy_host: PublicLocation
    """The clone's name for that host; empty if it has none."""
    path: PublicLocation
    service: PublicName
    """Empty for a route of another stack."""
    port: int
    policy: HttpPolicy
    """How it matches and forwards, and what it refuses. A route that the clone cannot serve denies all requests."""


class PasswordRotation(FrozenModel):
    """A password hash that the parent has replaced, and that the clone's files and revisions may still have."""

    user: PublicName
    former_hash: EncryptedSpecText
    present_hash: EncryptedSpecText


class Restrictions(FrozenModel):
    """What a clone's parent refuses (`workloads.stack_isolation`). The default refuses everything.

    Its texts are stored like those of the clone's specs, so that a rollback can compare them without a key.
    """

    services: dict[PublicName, OriginalService] = Field(default_factory=dict)
    routes: tuple[OriginalRoute, ...] = ()
    rotations: tuple[PasswordRotation, ...] = ()
    denies_new_routes: bool = False
    """A route that the parent lacks must pass all of the parent's, and the parent has removed a restricted one."""
    is_closed: bool = False
    """The parent's present restrictions could not be applied, so the clone admits no client from outside."""


class Clone(StoredModel, key=CLONES + "{name}"):
    """The origin, the isolation and the lifetime of a cloned stack. Times are Unix times."""

    name: StackName
    parent: StackName
    parent_created: int = 0
    """The store revision that created the parent, which tells it from a later stack of the same name."""
    restrictions: Restrictions = Restrictions()
    policy: SecurityPolicy | None = None
    """The restrictions in the parent's own admission policy. They apply once the parent has been removed."""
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

    @property
    def is_unsanitized(self) -> bool:
        """Whether it may hold data that its sanitizer is meant to remove. A clone that has failed stays so."""
        return self.sanitizer is not None and self.step is not CloneStep.CREATED
