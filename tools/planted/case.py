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
    """Conditions that the status and log of one current or past task of the service must all meet."""

    service: str
    log: str = ""
    """A regular expression, like `message`."""
    message: str = ""
    restarts: int = 0
    """The minimum number of restarts."""
    exit_code: int | None = None
    phase: str | None = None
    health: str | None = None
    ready: bool | None = None
    age_s: float = 0.0
    """The minimum time since the task was created."""

    def fits_status(self, task: dict[str, Any], now: float) -> bool:
        return (
            all(getattr(self, key) in (None, task[key]) for key in ("exit_code", "phase", "health", "ready"))
            and task["restarts"] >= self.restarts
            and (not self.age_s or now - task["created_at"] >= self.age_s)
        )


class Step(Struct, frozen=True, forbid_unknown_fields=True):
    """One action in a case. Exactly one field is set."""

    wait: Sign | Literal["healthy"] | None = None
    update: dict[str, dict[str, Any] | None] = field(default_factory=dict)
    """Deploy again, with these keys of these services replaced; null removes a service."""
    kill: str = ""
    """Kill one container of this service from outside."""
    cli: list[str] = field(default_factory=list)
    """A swarmlet command, in which `STACK` stands for the stack's name."""
    clock: dict[str, int] = field(default_factory=dict)
    """Set the nodes' clocks ahead by these many seconds."""
    visit: dict[str, int] = field(default_factory=dict)
    """Keep requesting these paths of the case's `url`, and wait until they steadily get these statuses."""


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
    """The service or node that has the cause, or a list of acceptable ones."""
    ask: str = ""
    """The service that the operator asks about; the whole stack by default."""
    url: str = ""
    """The ingress's host name, or a published port, for `visit` steps. No two cases share either."""
    report: str = ""
    """The URL of the public report that the case is modelled on. Such a case is scored by `planted/scoring.py`."""
    decisive: str = ""
    """A regular expression for the log sentence or fact that a person needs. White space is ignored."""
    causes: list[str] = field(default_factory=list)
    """The acceptable causes of a case with a `report`, if any; `*` is a wildcard."""

    def __post_init__(self) -> None:
        answer_key = "decisive" if self.report else "cause"
        answer = self.decisive if self.report else self.cause
        if self.is_faulty and not (answer and self.blames and self.proof):
            raise ValueError(f"{self.name}: a fault needs '{answer_key}', 'blames' and 'proof'")

    @property
    def culprits(self) -> list[str]:
        return [self.blames] if isinstance(self.blames, str) else self.blames

    @property
    def is_faulty(self) -> bool:
        return self.kind in ("fault", "chain")

    @property
    def runs_alone(self) -> bool:
        return any(step.clock for step in self.steps)

    @property
    def stack(self) -> str:
        """A stack name that does not reveal the fault."""
        return f"app{crc32(self.name.encode()):08x}"

    @property
    def target(self) -> str:
        return f"{self.stack}.{self.ask}" if self.ask else self.stack

    def is_answered_by(self, findings: list[dict[str, Any]]) -> bool:
        """Return whether the first finding has the right cause and subject, or a healthy case has no finding."""
        if not (self.is_faulty and findings):
            return not (self.is_faulty or findings)
        subject = findings[0]["subject"].removeprefix(f"{self.stack}.")
        return findings[0]["cause"] == self.cause and subject in self.culprits


def all_cases() -> list[Case]:
    return [
        msgspec.convert({"name": name, "file": file.stem, **keys}, Case)
        for file in sorted(CASES.glob("*.yaml"))
        for name, keys in yaml.safe_load(file.read_text()).items()
        if not name.startswith("x-")
    ]
