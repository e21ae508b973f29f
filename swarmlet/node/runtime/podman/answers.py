"""Typed models of Podman's API responses, tolerant of new fields.

- Only fields in use are declared. Others are ignored, and null (Go's empty list or map) counts as absent.
- A response without a required field raises `UnclearAnswer`, which fails only the calling task.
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
from swarmlet.node.runtime.podman.engine_check import TRIED

_NEVER_YEAR = 1
"""Go's zero time is in the year 1."""


class UnclearAnswer(ContainerFailed):
    """A Podman response lacks a required field or has an unexpected form."""

    def __init__(self, field: str, reason: str) -> None:
        known = f"known are those of {', '.join(TRIED)}"
        super().__init__(f"podman answered in an unknown form ({field}: {reason}); {known}")


def wall_time(written: object) -> float | None:
    """Parse a Podman timestamp as Unix time. Return None for Go's zero time or an invalid value."""
    try:
        parsed = datetime.fromisoformat(str(written))
        return None if parsed.year == _NEVER_YEAR else parsed.timestamp()
    except (ValueError, OverflowError):
        return None


WallTime = Annotated[float | None, BeforeValidator(wall_time)]
StopSignal = Annotated[int, BeforeValidator(lambda word: signal_number(str(word)) or signal.SIGTERM)]


def _without_nulls(value: object) -> object:
    if not isinstance(value, dict):
        return value
    return {key: _without_nulls(item) for key, item in value.items() if item is not None}


class EngineAnswer(BaseModel):
    """Base class of Podman API response models."""

    model_config = ConfigDict(alias_generator=to_pascal, frozen=True, extra="ignore", populate_by_name=True)

    @model_validator(mode="before")
    @classmethod
    def _nulls_are_absent(cls, value: object) -> object:
        return _without_nulls(value)


AnswerT = TypeVar("AnswerT", bound=EngineAnswer)


def read(shape: type[AnswerT], body: bytes) -> AnswerT:
    """Parse a JSON response body as the given model. Raises `UnclearAnswer`."""
    try:
        return shape.model_validate_json(body)
    except ValidationError as error:
        raise _unclear(error) from None


def validate(shape: type[AnswerT], decoded: object) -> AnswerT:
    """Read JSON that podman-py has already decoded. Raises `UnclearAnswer`."""
    try:
        return shape.model_validate(decoded)
    except ValidationError as error:
        raise _unclear(error) from None


def _unclear(error: ValidationError) -> UnclearAnswer:
    first = error.errors()[0]
    return UnclearAnswer(".".join(map(str, first["loc"])) or "answer", first["msg"])


class ContainerRun(EngineAnswer):
    """The state of a container's current or last run."""

    status: str
    pid: int = 0
    conmon_pid: int = 0
    exit_code: int = -1
    oom_killed: bool = Field(False, alias="OOMKilled")
    started_at: WallTime = None
    finished_at: WallTime = None


class _Network(EngineAnswer):
    address: str = Field("", alias="IPAddress")


class Row(EngineAnswer):
    """One entry in Podman's container list."""

    id: str
    labels: Mapping[str, str] = {}
    state: str = ""
    started_at: Annotated[int, BeforeValidator(lambda at: at if isinstance(at, int) else 0)] = 0
    """In whole seconds; only used for comparison with an inspection."""
    image: str = ""
    image_id: str = Field("", alias="ImageID")


class _Mount(EngineAnswer):
    name: str = ""
    """The volume's name, for volume mounts."""
    source: str = ""
    destination: str = ""


class Inspection(EngineAnswer):
    """The result of inspecting a container."""

    id: str
    state: ContainerRun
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
    static_dir: str = ""
    log_path: str = Field("", validation_alias=AliasPath("HostConfig", "LogConfig", "Path"))

    @property
    def command(self) -> tuple[str, ...]:
        """The container's command line without the engine's init.

        For a command without arguments, Podman repeats the program as an argument.
        """
        if self.path.endswith("init") and list(self.args[:1]) == ["--"]:
            return tuple(self.args[1:])
        return tuple(self.args) if not self.path or list(self.args) == [self.path] else (self.path, *self.args)

    def row(self) -> Row:
        """Convert to a container list entry."""
        return Row(
            id=self.id,
            labels=self.labels,
            state=self.state.status,
            started_at=int(self.state.started_at or 0),
            image=self.image_name,
            image_id=self.image,
        )


class Made(EngineAnswer):
    """The response to a create request."""

    id: str


class ExecEnded(EngineAnswer):
    """The state of an exec session."""

    exit_code: int
    running: bool = False
    pid: int = 0


class Image(EngineAnswer):
    """One entry in Podman's image list."""

    names: Sequence[str] = ()


class ImageDetails(EngineAnswer):
    """The result of inspecting an image."""

    id: str = ""
    entrypoint: Sequence[str] = Field((), validation_alias=AliasPath("Config", "Entrypoint"))
    volumes: Mapping[str, object] = Field({}, validation_alias=AliasPath("Config", "Volumes"))
    """Keyed by mount target."""
    repo_digests: Sequence[str] = ()
    health_check: Mapping[str, object] = Field({}, validation_alias=AliasChoices("Healthcheck", "HealthCheck"))


class PullLine(EngineAnswer):
    """One line of an image pull's progress stream."""

    error: str = Field("", alias="error")


class ListedVolume(EngineAnswer):
    """One entry in Podman's volume list."""

    name: str


class _Member(EngineAnswer):
    id: str


class Pod(EngineAnswer):
    """An inspected or listed pod. The two responses name the infra container differently."""

    id: str
    name: str
    infra: str = Field("", validation_alias=AliasChoices("InfraContainerID", "InfraId"))
    containers: Sequence[_Member] = ()


class ListedNetwork(EngineAnswer):
    """A Podman network and its subnets."""

    class Subnet(EngineAnswer):
        """A subnet and its gateway."""

        subnet: str = Field(alias="subnet")
        gateway: str = Field("", alias="gateway")

    name: str = Field(alias="name")
    subnets: Sequence[Subnet] = Field((), alias="subnets")


class Event(EngineAnswer):
    """One entry in Podman's event stream."""

    action: str = ""
    container: str = Field("", validation_alias=AliasPath("Actor", "ID"))
    attributes: Mapping[str, str] = Field({}, validation_alias=AliasPath("Actor", "Attributes"))
    at_ns: int = Field(0, alias="timeNano")


class EngineInfo(EngineAnswer):
    """The cgroup and rootless settings reported by `podman info`."""

    cgroups: str = Field(default="", validation_alias=AliasPath("host", "cgroupVersion"))
    manager: str = Field(default="", validation_alias=AliasPath("host", "cgroupManager"))
    controllers: tuple[str, ...] = Field(default=(), validation_alias=AliasPath("host", "cgroupControllers"))
    is_rootless: bool = Field(default=True, validation_alias=AliasPath("host", "security", "rootless"))
