"""The options and results of an export to Kubernetes. None of them is stored."""

from enum import StrEnum
from typing import Annotated, Literal

from pydantic import ConfigDict, Field

from swarmlet.model.frozen import CheckedModel
from swarmlet.model.secrets import SecretKind
from swarmlet.model.spec import DependencyCondition

_ObjectName = Annotated[str, Field(max_length=253, pattern=r"^([a-z0-9]([-a-z0-9.]*[a-z0-9])?)?$")]
_Registry = Annotated[str, Field(max_length=200, pattern=r"^([\w.\[\]:-]+(/[a-z0-9][a-z0-9._-]*)*/?)?$")]


class _Record(CheckedModel):
    model_config = ConfigDict(frozen=True, defer_build=True)


class ExportOptions(_Record):
    """The properties of the target cluster."""

    registry: _Registry = ""
    """The prefix under which Kubernetes pulls all images, such as `ghcr.io/acme`. Empty keeps their names."""
    storage_class: _ObjectName = ""
    """Empty uses the cluster's default, as does an empty `ingress_class`."""
    ingress_class: _ObjectName = ""
    certificate_issuer: _ObjectName = ""
    """The name of a cert-manager ClusterIssuer."""
    allow_unprotected: bool = False
    """Also export the routes and workloads that lose their protection in Kubernetes."""


class NoteSeverity(StrEnum):
    """The consequence of a difference between swarmlet and Kubernetes."""

    BREAKS = "breaks"
    """Something is omitted, or does not work until the user acts."""
    OPENS = "opens"
    """A protection is lost, or depends on the target cluster."""
    DIFFERS = "differs"


class ExportNote(_Record):
    """A setting that is lost or behaves differently in Kubernetes."""

    severity: NoteSeverity
    services: tuple[str, ...]
    key: str
    """The Compose key, such as `deploy.mode`."""
    message: str

    def __str__(self) -> str:
        return ": ".join(filter(None, (", ".join(self.services), self.key, self.message)))


class ExportedImage(_Record):
    """An image that must be copied, unless both references are equal."""

    source: str
    """The reference that swarmlet runs, with a digest if that is known."""
    target: str
    """The reference in the objects. A copy has a tag and no digest, since copying may change the digest."""


class ExportedFile(_Record):
    """A key that is missing from an exported Secret or ConfigMap, and the secret or config that has its content."""

    source_kind: SecretKind
    source: str
    path: str = ""
    """If the source is a bundle (`model.bundles`), the file's path in it."""
    kind: Literal["Secret", "ConfigMap"]
    name: str
    key: str


class ExportedVolume(_Record):
    """An existing volume, and the place for its data."""

    volume: str
    claim: str
    """A PersistentVolumeClaim among the objects, also for a StatefulSet. Empty if no claim replaces the volume."""
    sub_path: str
    """The directory in the claim that pods mount. It needs the owner and mode of the volume's root.

    A pod seeds it from the image only if it does not exist, and never changes an existing one, even if that is empty.
    """


class ExportedDependency(_Record):
    """A condition that another workload must meet before a workload is applied."""

    pod: str
    """The name of the service that it waits for, or of that service's shared pod."""
    workload: str
    """The name of an `ExportedWorkload`. Empty if that workload is omitted from the export."""
    condition: DependencyCondition


class ExportedWorkload(_Record):
    """An object that starts pods when it is applied."""

    name: str
    """In the form that kubectl accepts, such as `statefulset/db`."""
    services: tuple[str, ...] = ()
    """The services that become its regular containers."""
    must_complete: bool = False
    """Whether it is a job or an init service. Any other Job may be a server with `restart: "no"`."""
    dependencies: tuple[ExportedDependency, ...] = ()
