"""Typed models of Podman's API responses, tolerant of new fields.

- Only fields in use are declared. Others are ignored, and null (Go's empty list or map) counts as absent.
- A response without a required field raises `UnexpectedResponse`, which fails only the calling task.
- Versions differ in representation: a stop signal is a number in 4.x and a name in 5.x.

Sources: Podman's API reference (docs.podman.io, libpod) for 4.3, 4.9 and 5.4. Tests run against 4.3 and 5.4; recorded
responses from 4.9 are in `tests/node/runtime/data`.
"""

import signal
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Annotated, TypeVar

from pydantic import (
    AliasChoices,
    AliasPath,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationError,
    model_validator,
)
from pydantic.alias_generators import to_pascal

from swarmlet.model.signals import signal_number
from swarmlet.node.runtime.interface import ContainerFailed
from swarmlet.node.runtime.podman.engine_check import TESTED_VERSIONS

_NEVER_YEAR = 1
"""Go's zero time is in the year 1."""


class UnexpectedResponse(ContainerFailed):
    """A Podman response lacks a required field or has an unexpected form."""

    def __init__(self, field: str, reason: str) -> None:
        version_note = f"tested with {', '.join(TESTED_VERSIONS)}"
        super().__init__(f"podman sent a response in an unknown format ({field}: {reason}); {version_note}")


def parse_podman_time(timestamp: object) -> float | None:
    """Parse a Podman timestamp as Unix time. Return None for Go's zero time or an invalid value."""
    try:
        parsed = datetime.fromisoformat(str(timestamp))
        return None if parsed.year == _NEVER_YEAR else parsed.timestamp()
    except (ValueError, OverflowError):
        return None


WallTime = Annotated[float | None, BeforeValidator(parse_podman_time)]
StopSignal = Annotated[int, BeforeValidator(lambda value: signal_number(str(value)) or signal.SIGTERM)]


def _without_nulls(value: object) -> object:
    if not isinstance(value, dict):
        return value
    return {key: _without_nulls(item) for key, item in value.items() if item is not None}


class PodmanResponse(BaseModel):
    """Base class of Podman API response models."""

    model_config = ConfigDict(alias_generator=to_pascal, frozen=True, extra="ignore", populate_by_name=True)

    @model_validator(mode="before")
    @classmethod
    def _nulls_are_absent(cls, value: object) -> object:
        return _without_nulls(value)


ResponseT = TypeVar("ResponseT", bound=PodmanResponse)


def parse_response(model: type[ResponseT], body: bytes) -> ResponseT:
    """Parse a JSON response body as the given model. Raises `UnexpectedResponse`."""
    try:
        return model.model_validate_json(body)
    except ValidationError as error:
        raise _unexpected_response(error) from None


def validate_response(model: type[ResponseT], decoded: object) -> ResponseT:
    """Read JSON that podman-py has already decoded. Raises `UnexpectedResponse`."""
    try:
        return model.model_validate(decoded)
    except ValidationError as error:
        raise _unexpected_response(error) from None


def _unexpected_response(error: ValidationError) -> UnexpectedResponse:
    first_error = error.errors()[0]
    return UnexpectedResponse(".".join(map(str, first_error["loc"])) or "answer", first_error["msg"])


class ContainerRunState(PodmanResponse):
    """The state of a container's current or last run."""

    status: str
    pid: int = 0
    conmon_pid: int = 0
    exit_code: int = -1
    oom_killed: bool = Field(False, alias="OOMKilled")
    started_at: WallTime = None
    finished_at: WallTime = None


class _Network(PodmanResponse):
    address: str = Field("", alias="IPAddress")


class ContainerSummary(PodmanResponse):
    """One entry in Podman's container list."""

    id: str
    names: Sequence[str] = ()
    labels: Mapping[str, str] = {}
    state: str = ""
    started_at: Annotated[int, BeforeValidator(lambda at: at if isinstance(at, int) else 0)] = 0
    """In whole seconds; only used for comparison with an inspection."""
    image: str = ""
    image_id: str = Field("", alias="ImageID")
    pod: str = ""
    is_infra: bool = False


class _Mount(PodmanResponse):
    source: str = ""
    destination: str = ""


class ContainerInspection(PodmanResponse):
    """The result of inspecting a container."""

    id: str
    state: ContainerRunState
    mounts: Sequence[_Mount] = ()
    networks: Mapping[str, _Network] = Field({}, validation_alias=AliasPath("NetworkSettings", "Networks"))
    network_mode: str = Field("", validation_alias=AliasPath("HostConfig", "NetworkMode"))
    labels: Mapping[str, str] = Field({}, validation_alias=AliasPath("Config", "Labels"))
    annotations: Mapping[str, str] = Field({}, validation_alias=AliasPath("Config", "Annotations"))
    stop_signal: StopSignal = Field(signal.SIGTERM, validation_alias=AliasPath("Config", "StopSignal"))
    pod: str = ""
    image_name: str = ""
    image: str = ""
    """The image's id."""
    path: str = ""
    args: Sequence[str] = ()
    environment: Sequence[str] = Field((), validation_alias=AliasPath("Config", "Env"), repr=False)
    user: str = Field("", validation_alias=AliasPath("Config", "User"))
    static_dir: str = ""
    upper_dir: str = Field("", validation_alias=AliasPath("GraphDriver", "Data", "UpperDir"))
    lower_dirs: str = Field("", validation_alias=AliasPath("GraphDriver", "Data", "LowerDir"))
    """The image's layers, uppermost first and separated by colons."""
    work_dir: str = Field("", validation_alias=AliasPath("GraphDriver", "Data", "WorkDir"))
    conmon_pid_file: str = ""
    """Holds the pid of the last run's monitor, also after that run has ended."""
    log_path: str = Field("", validation_alias=AliasPath("HostConfig", "LogConfig", "Path"))

    @property
    def command(self) -> tuple[str, ...]:
        """The container's command line without the engine's init."""
        is_run_by_init = self.path.endswith("init") and list(self.args[:1]) == ["--"]  # `INIT -- COMMAND...`
        if is_run_by_init:
            return tuple(self.args[1:])
        # For a command without arguments, Podman repeats the program as the only argument.
        if not self.path or list(self.args) == [self.path]:
            return tuple(self.args)
        return (self.path, *self.args)

    def to_summary(self) -> ContainerSummary:
        """Convert to a container list entry."""
        return ContainerSummary(
            id=self.id,
            labels=self.labels,
            state=self.state.status,
            started_at=int(self.state.started_at or 0),
            image=self.image_name,
            image_id=self.image,
            pod=self.pod,
        )


class CreatedObjectId(PodmanResponse):
    """Podman's response to a request that creates an object, such as a container, with the new object's id."""

    id: str


class ExecInspection(PodmanResponse):
    """The state of an exec session."""

    exit_code: int
    running: bool = False
    pid: int = 0


class Image(PodmanResponse):
    """One entry in Podman's image list."""

    id: str = ""
    parent_id: str = ""
    names: Sequence[str] = ()
    labels: Mapping[str, str] = {}
    containers: int = 0
    """The number of containers that use it, running or not."""


class ImageDetails(PodmanResponse):
    """The result of inspecting an image."""

    id: str = ""
    user: str = Field("", validation_alias=AliasPath("Config", "User"))
    entrypoint: Sequence[str] = Field((), validation_alias=AliasPath("Config", "Entrypoint"))
    command: Sequence[str] = Field((), validation_alias=AliasPath("Config", "Cmd"))
    environment: Sequence[str] = Field((), validation_alias=AliasPath("Config", "Env"), repr=False)
    volumes: Mapping[str, object] = Field({}, validation_alias=AliasPath("Config", "Volumes"))
    """Keyed by mount target."""
    repo_tags: Sequence[str] = ()
    repo_digests: Sequence[str] = ()
    diff_ids: Sequence[str] = Field((), validation_alias=AliasPath("RootFS", "Layers"))
    """The digests of its uncompressed layers, lowest first."""
    size: int = 0
    """In bytes, unpacked."""
    health_check: Mapping[str, object] = Field({}, validation_alias=AliasChoices("Healthcheck", "HealthCheck"))


class ImageRemoval(PodmanResponse):
    """The result of removing an image."""

    exit_code: int = 0
    errors: Sequence[str] = ()


class PullProgressLine(PodmanResponse):
    """One line of an image pull's progress stream."""

    error: str = Field("", alias="error")
    id: str = Field("", alias="id")
    """The image's id, on the last line."""


class EngineVolume(PodmanResponse):
    """An inspected or listed Podman volume."""

    name: str
    labels: Mapping[str, str] = {}
    options: Mapping[str, str] = {}


class _PodMember(PodmanResponse):
    id: str


class Pod(PodmanResponse):
    """An inspected or listed pod. The two responses name the infra container differently."""

    id: str
    name: str
    infra: str = Field("", validation_alias=AliasChoices("InfraContainerID", "InfraId"))
    containers: Sequence[_PodMember] = ()


class ListedNetwork(PodmanResponse):
    """A Podman network and its subnets."""

    class Subnet(PodmanResponse):
        """A subnet and its gateway."""

        subnet: str = Field(alias="subnet")
        gateway: str = Field("", alias="gateway")

    name: str = Field(alias="name")
    subnets: Sequence[Subnet] = Field((), alias="subnets")


class PodmanEvent(PodmanResponse):
    """One entry in Podman's event stream."""

    action: str = ""
    container: str = Field("", validation_alias=AliasPath("Actor", "ID"))
    attributes: Mapping[str, str] = Field({}, validation_alias=AliasPath("Actor", "Attributes"))
    at_ns: int = Field(0, alias="timeNano")


class EngineInfo(PodmanResponse):
    """The cgroup, rootless and storage settings reported by `podman info`."""

    cgroups: str = Field(default="", validation_alias=AliasPath("host", "cgroupVersion"))
    manager: str = Field(default="", validation_alias=AliasPath("host", "cgroupManager"))
    controllers: tuple[str, ...] = Field(default=(), validation_alias=AliasPath("host", "cgroupControllers"))
    is_rootless: bool = Field(default=True, validation_alias=AliasPath("host", "security", "rootless"))
    oci_runtime: str = Field(default="", validation_alias=AliasPath("host", "ociRuntime", "name"))
    storage_dir: str = Field(default="", validation_alias=AliasPath("store", "graphRoot"))
    storage_driver: str = Field(default="", validation_alias=AliasPath("store", "graphDriverName"))
