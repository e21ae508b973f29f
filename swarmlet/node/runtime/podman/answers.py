"""What the engine answers: read in this one place, typed, and tolerant of what is new.

Rules:
- Only what is used is declared. Other fields are passed over, and null (as Go writes an empty list or map) is absence.
- An answer that lacks what nothing can do without raises `UnclearAnswer`: that costs the task whose call it was a clear
  message.
- Versions differ in form, not in sense: a stop signal is a number (4.x) or a name (5.x).

Sources: Podman's API reference (docs.podman.io, libpod) for 4.3, 4.9 and 5.4. Tests run the first and the last;
answers of 4.9 are under `tests/node/runtime/data`.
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
    """`field`: what is missing or of another form than in the versions that are known."""

    def __init__(self, field: str, reason: str) -> None:
        known = f"known are those of {', '.join(TRIED)}"
        super().__init__(f"podman answered in an unknown form ({field}: {reason}); {known}")


def wall_time(written: object) -> float | None:
    """None for Go's zero time, and for what is no time."""
    try:
        moment = datetime.fromisoformat(str(written))
        return None if moment.year == _NEVER_YEAR else moment.timestamp()
    except (ValueError, OverflowError):
        return None


WallTime = Annotated[float | None, BeforeValidator(wall_time)]
StopSignal = Annotated[int, BeforeValidator(lambda word: signal_number(str(word)) or signal.SIGTERM)]


def _without_nulls(value: object) -> object:
    if not isinstance(value, dict):
        return value
    return {key: _without_nulls(each) for key, each in value.items() if each is not None}


class EngineAnswer(BaseModel):
    model_config = ConfigDict(alias_generator=to_pascal, frozen=True, extra="ignore", populate_by_name=True)

    @model_validator(mode="before")
    @classmethod
    def _nulls_are_absent(cls, value: object) -> object:
        return _without_nulls(value)


AnswerT = TypeVar("AnswerT", bound=EngineAnswer)


def read(shape: type[AnswerT], body: bytes) -> AnswerT:
    """Raises `UnclearAnswer`."""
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
    """Where a container is in its present run, or how the last one ended."""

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
    """One container in a list."""

    id: str
    labels: Mapping[str, str] = {}
    state: str = ""
    started_at: Annotated[int, BeforeValidator(lambda at: at if isinstance(at, int) else 0)] = 0
    """In whole seconds; only compared with what an inspection said."""
    image: str = ""
    image_id: str = Field("", alias="ImageID")


class _Mount(EngineAnswer):
    name: str = ""
    """Of a volume."""
    source: str = ""
    destination: str = ""


class Inspection(EngineAnswer):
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
        """Without the engine's init. Of a command without arguments, the engine repeats the program as one."""
        if self.path.endswith("init") and list(self.args[:1]) == ["--"]:
            return tuple(self.args[1:])
        return tuple(self.args) if not self.path or list(self.args) == [self.path] else (self.path, *self.args)

    def row(self) -> Row:
        return Row(
            id=self.id,
            labels=self.labels,
            state=self.state.status,
            started_at=int(self.state.started_at or 0),
            image=self.image_name,
            image_id=self.image,
        )


class Made(EngineAnswer):
    id: str


class ExecEnded(EngineAnswer):
    exit_code: int
    running: bool = False
    pid: int = 0


class Image(EngineAnswer):
    names: Sequence[str] = ()


class ImageDetails(EngineAnswer):
    id: str = ""
    entrypoint: Sequence[str] = Field((), validation_alias=AliasPath("Config", "Entrypoint"))
    volumes: Mapping[str, object] = Field({}, validation_alias=AliasPath("Config", "Volumes"))
    """By where they are mounted."""
    repo_digests: Sequence[str] = ()
    health_check: Mapping[str, object] = Field({}, validation_alias=AliasChoices("Healthcheck", "HealthCheck"))


class PullLine(EngineAnswer):
    error: str = Field("", alias="error")


class ListedVolume(EngineAnswer):
    name: str


class _Member(EngineAnswer):
    id: str


class Pod(EngineAnswer):
    """Of one pod, and of one in a list: these name their own container differently."""

    id: str
    name: str
    infra: str = Field("", validation_alias=AliasChoices("InfraContainerID", "InfraId"))
    containers: Sequence[_Member] = ()


class ListedNetwork(EngineAnswer):
    class Subnet(EngineAnswer):
        subnet: str = Field(alias="subnet")
        gateway: str = Field("", alias="gateway")

    name: str = Field(alias="name")
    subnets: Sequence[Subnet] = Field((), alias="subnets")


class Event(EngineAnswer):
    action: str = ""
    container: str = Field("", validation_alias=AliasPath("Actor", "ID"))
    attributes: Mapping[str, str] = Field({}, validation_alias=AliasPath("Actor", "Attributes"))
    at_ns: int = Field(0, alias="timeNano")


class EngineInfo(EngineAnswer):
    cgroups: str = Field(default="", validation_alias=AliasPath("host", "cgroupVersion"))
    manager: str = Field(default="", validation_alias=AliasPath("host", "cgroupManager"))
    controllers: tuple[str, ...] = Field(default=(), validation_alias=AliasPath("host", "cgroupControllers"))
    is_rootless: bool = Field(default=True, validation_alias=AliasPath("host", "security", "rootless"))
