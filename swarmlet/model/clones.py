"""Clones: isolated copies of running stacks, with their data. The stack that was copied is the clone's parent.

A clone is an ordinary stack with a `Clone` record of the same name. The record keeps the stack isolated across deploys
and rollbacks, and remains after the stack is removed until its volumes are deleted.
Previews, rehearsals and backup tests are all clones (`clone_purposes`).

After the parent is removed, an unrelated stack can take its name. So a clone has its own copy of everything that it got
from its parent, and code must look the parent up with `ClusterState.find_parent`, never by name.
"""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.clone_purposes import ClonePurpose, find_reserved_purpose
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
    """The parent's published ports, under newly allocated numbers."""
    SCHEDULES = "schedules"
    """The parent's scheduled jobs."""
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
    """The container ports that the parent publishes, restricted only by `allow_from`."""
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
    """How the route matches, forwards and refuses requests. If the clone cannot serve the route, it denies all."""
    is_path_private: bool = False


class PasswordRotation(FrozenModel):
    """A password hash that the parent has replaced, and that the clone's files and deployments may still have."""

    user: PublicName
    former_hash: EncryptedSpecText
    present_hash: EncryptedSpecText


class Restrictions(FrozenModel):
    """The access rules of a clone's parent, which the clone must enforce too (`workloads.stack_isolation`).

    The default value refuses everything. Sensitive strings are encrypted like those in the clone's specs, so that a
    rollback can compare the two without a key.
    """

    services: dict[PublicName, OriginalService] = Field(default_factory=dict)
    routes: tuple[OriginalRoute, ...] = ()
    rotations: tuple[PasswordRotation, ...] = ()
    denies_new_routes: bool = False
    """Whether the clone denies every route that the parent does not have.

    Normally such a route gets the restrictions of all the parent's routes. That is no longer enough once the parent has
    removed a restricted route.
    """
    is_closed: bool = False
    """The parent's present restrictions could not be applied, so the clone admits no client from outside."""


class Clone(StoredModel, key=CLONES + "{name}"):
    """The origin, the isolation and the lifetime of a cloned stack. Times are Unix times."""

    name: StackName
    parent: StackName
    parent_created: int = 0
    """The store revision that created the parent, which distinguishes it from a later stack of the same name."""
    restrictions: Restrictions = Restrictions()
    policy: SecurityPolicy | None = None
    """The restrictions in the parent's own admission policy. They apply once the parent has been removed."""
    author: PublicName
    created_at: float
    expires_at: float | None = None
    data_at: float
    """When the oldest of the data that was copied into the clone was captured."""
    allowances: tuple[CloneAllowance, ...] = ()
    has_routes: bool = True
    preview_of: PublicName = ""
    """If the clone is the preview of a pull request, the stack that is deployed from the Git repository."""
    domain: PublicLocation = ""
    """If set, the clone's ingress hosts are directly under this domain, instead of under the parent's hosts."""
    sanitizer: Sanitizer | None = None
    step: CloneStep = CloneStep.COPYING
    step_since: float
    operations: tuple[PublicName, ...] = ()
    """The ids of the volume operations that copy the parent's data."""
    warnings: tuple[EncryptedText, ...] = ()
    """Messages about data of the parent that the clone lacks."""
    uncopied_volumes: tuple[PublicName, ...] = ()
    """The parent's host paths and shares, which start empty in the clone."""
    lacks_database: bool = False
    """One of the parent's databases was not copied, and starts empty in the clone."""
    error: EncryptedText = ""
    exceeded_limit: EncryptedText = ""
    """The first disk or memory limit that it has reached, with the remedy."""

    @property
    def purpose(self) -> ClonePurpose:
        """What the clone is for."""
        return find_reserved_purpose(self.name) or ClonePurpose.PREVIEW

    @property
    def is_unsanitized(self) -> bool:
        """Whether the clone may still hold the data that its sanitizer should remove. A failed clone always may."""
        return self.sanitizer is not None and self.step is not CloneStep.CREATED
