"""Tables for people, JSON or YAML for programs: the same values either way."""

import json
import time
from collections.abc import Iterable, Mapping, Sequence
from contextvars import ContextVar
from enum import StrEnum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pydantic import BaseModel

    from swarmlet.api.schema.services import ServiceView
    from swarmlet.api.schema.stacks import ServicePlanView


class Output(StrEnum):
    TABLE = "table"
    WIDE = "wide"
    NAME = "name"
    JSON = "json"
    YAML = "yaml"


CHOSEN: ContextVar[Output] = ContextVar("output", default=Output.TABLE)
"""Of the command that runs: all that it says, its failure too, is told in this way."""


def choose(wanted: Output) -> Output:
    CHOSEN.set(wanted)
    return wanted


def is_for_programs() -> bool:
    return CHOSEN.get() not in (Output.TABLE, Output.WIDE)


def told_programs(value: object) -> bool:
    """Print it as JSON or YAML if the command is to print so. Otherwise the caller says it to people."""
    if is_for_programs():
        print_document(value)
    return is_for_programs()


def print_document(value: object) -> None:
    """Models and plain data: as YAML if that was chosen, else as indented JSON."""
    from pydantic_core import to_json

    print(_yaml(value) if CHOSEN.get() is Output.YAML else to_json(value, indent=2).decode())


def print_record(value: "BaseModel | Mapping[str, object]") -> None:
    """One item of a stream: a YAML document if that was chosen, else a line of JSON."""
    if CHOSEN.get() is Output.YAML:
        print(_yaml(value), flush=True)
    else:
        print(json.dumps(value) if isinstance(value, Mapping) else value.model_dump_json(), flush=True)


def _yaml(value: object) -> str:
    import yaml
    from pydantic_core import to_jsonable_python

    plain = to_jsonable_python(value)
    return yaml.safe_dump(plain, sort_keys=False, allow_unicode=True, explicit_start=True).removesuffix("\n")


def report(value: "BaseModel | Sequence[BaseModel]", told: str | Iterable[str]) -> None:
    """`told`: what people read of it, a line or several."""
    if not told_programs(value):
        print(told if isinstance(told, str) else "\n".join(told))


class ProgressLines:
    """What a command waits for: a line whenever that changes, with the time it took so far. Programs get none."""

    def __init__(self) -> None:
        self._started = time.monotonic()
        self._shown = ""

    @property
    def passed_s(self) -> float:
        return time.monotonic() - self._started

    def say(self, line: str) -> None:
        if line != self._shown and not is_for_programs():
            print(f"{self.passed_s:6.1f} s  {line}", flush=True)
        self._shown = line


def age(since: float) -> str:
    """A wall time as people say it: '5 s', '12 min', '3 h', '2 d' ago."""
    if not since:
        return "-"
    seconds = max(0.0, time.time() - since)
    for limit, unit, size in ((120, "s", 1), (7_200, "min", 60), (172_800, "h", 3_600)):
        if seconds < limit:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds / 86_400:.0f} d"


def format_time(at: float | None) -> str | None:
    """Format a Unix time as local time, to the minute."""
    return None if at is None else time.strftime("%Y-%m-%d %H:%M", time.localtime(at))


def counted(number: int, what: str) -> str:
    return f"{number} {what}{'' if number == 1 else 's'}"


def tasks_counted(count: int, service: str) -> str:
    return f"{counted(count, 'task')} of {service}"


def is_job(service: "ServiceView | ServicePlanView") -> bool:
    return service.mode.endswith("-job")


def is_scheduled(service: "ServiceView | ServicePlanView") -> bool:
    """A job that waits for its time wants no task now."""
    return is_job(service) and not service.wanted


def megabytes(used_bytes: int | None) -> str:
    return "-" if used_bytes is None else f"{used_bytes / 1024**2:.1f} MiB"
