"""A case: a stack, what happens to it, the proof that it happened, and the right diagnosis.

Each file in `cases/` maps names to cases; names that begin with `x-` only hold YAML anchors. Services are Compose's,
but `$` is a plain character, the default image is `python:3` (`lab/public_images.py` has the others), and these keys
are added:

    python: TEXT          the program, as /app/main.py
    sh: TEXT              the same for the shell, as /app/run.sh
    files: {PATH: TEXT}   mounted as configs
    node: node2           runs there
    node_clock: true      sees the wall clock of that node, which a step may set
"""

from pathlib import Path
from typing import Any, Literal
from zlib import crc32

import msgspec
import yaml
from msgspec import Struct, field

CASES = Path(__file__).with_name("cases")

Services = dict[str, dict[str, Any]]


class Sign(Struct, frozen=True, forbid_unknown_fields=True, repr_omit_defaults=True):
    """All of this is true of one task of the service, present or past, by its status and its log."""

    service: str
    log: str = ""
    """A regular expression, as `message` is."""
    message: str = ""
    restarts: int = 0
    """At least."""
    exit_code: int | None = None
    phase: str | None = None
    health: str | None = None
    ready: bool | None = None
    age_s: float = 0.0
    """At least, since the task was created."""

    def fits_status(self, task: dict[str, Any], now: float) -> bool:
        return (
            all(getattr(self, key) in (None, task[key]) for key in ("exit_code", "phase", "health", "ready"))
            and task["restarts"] >= self.restarts
            and (not self.age_s or now - task["created_at"] >= self.age_s)
        )


class Step(Struct, frozen=True, forbid_unknown_fields=True):
    """One of these."""

    wait: Sign | Literal["converged"] | None = None
    update: dict[str, dict[str, Any] | None] = field(default_factory=dict)
    """Deploy again, with these keys of these services replaced; null removes a service."""
    kill: str = ""
    """One container of this service, from outside."""
    cli: list[str] = field(default_factory=list)
    """A command of swarmlet, in which `STACK` stands for the stack's name."""
    clock: dict[str, int] = field(default_factory=dict)
    """Seconds that nodes are ahead from now on."""


class Case(Struct, frozen=True, forbid_unknown_fields=True):
    name: str
    file: str
    kind: Literal["fault", "chain", "healthy", "busy"]
    services: Services
    top: dict[str, Any] = field(default_factory=dict)
    """Other top-level keys of the Compose file."""
    steps: list[Step] = field(default_factory=list)
    proof: list[Sign] = field(default_factory=list)
    """Awaited in order, after the steps. A stack without a fault must also have converged."""
    cause: str = ""
    blames: str | list[str] = ""
    """The service or node in which the cause lies; a list where either is right."""
    ask: str = ""
    """The service that the operator asks about; the whole stack by default."""

    def __post_init__(self) -> None:
        if self.is_faulty and not (self.cause and self.blames and self.proof):
            raise ValueError(f"{self.name}: a fault needs 'cause', 'blames' and 'proof'")

    @property
    def is_faulty(self) -> bool:
        return self.kind in ("fault", "chain")

    @property
    def runs_alone(self) -> bool:
        return any(step.clock for step in self.steps)

    @property
    def stack(self) -> str:
        """A name that gives nothing away."""
        return f"app{crc32(self.name.encode()):08x}"

    @property
    def target(self) -> str:
        return f"{self.stack}.{self.ask}" if self.ask else self.stack

    def is_answered_by(self, findings: list[dict[str, Any]]) -> bool:
        """The first finding has the cause and its place; without a fault there is no finding."""
        if not (self.is_faulty and findings):
            return not (self.is_faulty or findings)
        places = [self.blames] if isinstance(self.blames, str) else self.blames
        return findings[0]["cause"] == self.cause and findings[0]["subject"].removeprefix(f"{self.stack}.") in places


def all_cases() -> list[Case]:
    return [
        msgspec.convert({"name": name, "file": file.stem, **keys}, Case)
        for file in sorted(CASES.glob("*.yaml"))
        for name, keys in yaml.safe_load(file.read_text()).items()
        if not name.startswith("x-")
    ]
