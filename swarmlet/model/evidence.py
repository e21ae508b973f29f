"""What a node knows about one of its tasks: now, and at each of its last deaths.

A `TaskSnapshot` has the same shape for a task that lives, one that has died and one that never started. The node keeps
snapshots and gives them to voters that ask; only a `LastDeath` (`model.observed`) is gossiped. Decision record 0185.

Rules:
- None means that the node could not measure it. A limit of None means no limit.
- Times are wall times of the task's node.
- No value of a secret or of the environment is part of it, and no terminal escape: the types strip those, and bound
  all sizes, also of what another node answers.
"""

import re
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Annotated, Literal

from pydantic import AfterValidator, ConfigDict, Field

from swarmlet.model.frozen import Frozen
from swarmlet.model.ids import TaskId

LINES_MAX = 100
TEXT_CHARS_MAX = 1000
ITEMS_MAX = 64
"""Of every other list."""
DEATHS_OF_A_TASK_MAX = 5

_ESCAPES = re.compile(
    r"\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b\n]*(\x07|\x1b\\)|[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]"
)


def printable(text: str) -> str:
    """Without what a terminal would obey (ECMA-48). Tabs and line ends stay."""
    return _ESCAPES.sub("", text)


Text = Annotated[str, AfterValidator(lambda text: printable(text[: 4 * TEXT_CHARS_MAX])[:TEXT_CHARS_MAX])]
Count = Annotated[int, Field(ge=0, lt=2**63)]
WallTime = Annotated[float, Field(ge=0, lt=1e11)]
_FEW = Field(default=(), max_length=ITEMS_MAX)


class _Evidence(Frozen):
    model_config = ConfigDict(extra="ignore", allow_inf_nan=False)  # a newer release may tell more


class EndedBy(StrEnum):
    """Who ended a run."""

    ITSELF = "itself"
    """The program exited, or crashed with a signal like SIGSEGV or SIGABRT."""
    OUT_OF_MEMORY = "out_of_memory"
    HEALTH_CHECK = "health_check"
    """The agent stopped it because it was unhealthy."""
    STOP = "stop"
    """The agent stopped it because the cluster no longer wants it."""
    LEASE = "lease"
    """It is exclusive, and its lease ran out."""
    SIGNAL = "signal"
    """A signal that the agent did not send: a process in the container or somebody on the host did."""
    NOT_STARTED = "not_started"
    """The image could not be had, or the engine refused to create or start the container."""
    UNKNOWN = "unknown"
    """Nobody saw it end, or its container vanished."""


class SignalSender(_Evidence):
    pid: Count
    """As the host counts; of the sending thread, where a process has several."""
    name: Text = ""
    """The process chose it. Empty where it is not known."""

    def __str__(self) -> str:
        return f"{repr(self.name) if self.name else 'a process'} (host pid {self.pid})"


class TaskEnd(_Evidence):
    by: EndedBy
    exit_code: Annotated[int, Field(ge=-255, le=255)] | None = None
    signal: Text = ""
    """Like 'SIGKILL', where the exit code is 128 + its number."""
    reason: Text = ""
    """In words; the engine's own where it refused."""
    ignored_stop_signal: bool = False
    """It outlasted its grace period, so the agent killed it."""
    sender: SignalSender | None = None
    """Of a signal that the agent did not send, where the node could trace it."""

    @property
    def is_failure(self) -> bool:
        return self.by is not EndedBy.STOP and (self.by is not EndedBy.ITSELF or self.exit_code != 0)


class TaskGauges(_Evidence):
    """What a run uses, against its limits. Counters count from the start of the run."""

    memory_bytes: Count | None = None
    """The working set. After a death, this, `pids` and `open_files` are those of the last sample before it."""
    memory_peak_bytes: Count | None = None
    """With the page cache."""
    memory_limit_bytes: Count | None = None
    memory_events: dict[Text, Count] = Field(default_factory=dict, max_length=ITEMS_MAX)
    """`memory.events`. Control groups v1 give `oom_kill`, and `max` (how often it met its limit)."""
    pids: Count | None = None
    pids_peak: Count | None = None
    pids_limit: Count | None = None
    forks_refused: Count | None = None
    open_files: Count | None = None
    """Of the process that is closest to its limit."""
    open_files_limit: Count | None = None
    cpu_periods: Count | None = None
    cpu_periods_throttled: Count | None = None


class MemorySample(_Evidence):
    at: WallTime
    memory_bytes: Count


class NodePressure(_Evidence):
    """Percent of the last 10 s in which some process of the node waited for it (PSI)."""

    cpu: float | None = None
    memory: float | None = None
    io: float | None = None


class DiskSpace(_Evidence):
    path: Text
    """In the container: `/`, or the target of a mount. Empty for the disk of the agent's data."""
    size_bytes: Count
    free_bytes: Count
    free_inodes: Count | None = None
    read_only: bool = False


class OutputLine(_Evidence):
    at: WallTime
    stream: Literal["stdout", "stderr"]
    text: Text


class ProbeResult(_Evidence):
    """Equal answers in a row are one result."""

    at: WallTime
    """Of the last of them."""
    verdict: Literal["passed", "failed", "inconclusive"]
    count: Count = 1
    is_readiness: bool = False
    message: Text = ""
    output: Text = ""
    """Word for word: what the command printed, or the status line and the beginning of the body."""


class DependencyState(_Evidence):
    service: Text
    """STACK.SERVICE of an entry of `depends_on`."""
    ready: Count
    wanted: Count
    completed: Count = 0
    """Tasks that have exited with status 0."""


class NameLookup(_Evidence):
    """The latest answer for a name. Questions that the name server answers from its cache do not renew `at`."""

    at: WallTime
    name: Text
    """In lower case, without the last dot."""
    type: Text = "A"
    outcome: Text
    """'NOERROR', 'NXDOMAIN', 'SERVFAIL' …"""
    answers: tuple[Text, ...] = _FEW
    service: Text = ""
    """The service that has this name, if any."""


class RefusalReason(StrEnum):
    NO_TASKS = "no_tasks"
    """The service has no ready task."""
    UNREACHABLE = "unreachable"
    """It has some, and none took the connection."""
    NOT_ALLOWED = "not_allowed"
    """By networks or `allow_from`."""
    OVER_LIMIT = "over_limit"
    NO_SERVICE = "no_service"
    """Nobody has that virtual address."""


class RefusedCall(_Evidence):
    """Connections that the task tried to make."""

    at: WallTime
    """Of the last one."""
    to: Text
    """STACK.SERVICE, or an address where no service has it."""
    port: Count
    reason: RefusalReason
    count: Count = 1


class TaskSnapshot(_Evidence):
    at: WallTime
    end: TaskEnd | None = None
    """None in a snapshot of the present."""
    started_at: WallTime | None = None
    """Of this run; None where nothing ran."""
    was_ready: bool = False
    """At some time in this run."""
    restarts: Count = 0
    image: Text = ""
    image_id: Text = ""
    image_digest: Text = ""
    command: tuple[Text, ...] = _FEW
    """With the entry point, as the engine ran it; as declared where nothing ran."""
    gauges: TaskGauges = TaskGauges()
    memory_history: tuple[MemorySample, ...] = _FEW
    """Over the whole run, oldest first; the longer the run, the further apart."""
    listening_ports: tuple[Text, ...] = _FEW
    """TCP, like '127.0.0.1:80', of a container with a network of its own."""
    pressure: NodePressure = NodePressure()
    disks: tuple[DiskSpace, ...] = _FEW
    lines: tuple[OutputLine, ...] = Field(default=(), max_length=LINES_MAX)
    """Of this run, oldest first."""
    probes: tuple[ProbeResult, ...] = _FEW
    """Of this run, oldest first."""
    dependencies: tuple[DependencyState, ...] = _FEW
    lookups: tuple[NameLookup, ...] = _FEW
    refused: tuple[RefusedCall, ...] = _FEW
    missing: tuple[Text, ...] = _FEW
    """What could not be found out, and why."""

    @property
    def is_failure(self) -> bool:
        return self.end is not None and self.end.is_failure


class TaskEvidence(_Evidence):
    task: Annotated[TaskId, Field(pattern=r"^[A-Za-z0-9_.-]{1,128}$")]
    service: Text
    revision: Text = ""
    slot: Count = 0
    now: TaskSnapshot | None = None
    """None when the task is no longer on its node. Where nothing runs, it holds only the facts around the task."""
    deaths: tuple[TaskSnapshot, ...] = Field(default=(), max_length=DEATHS_OF_A_TASK_MAX)
    """Newest first: the latest ones, and last the very first."""


class EvidenceQuery(_Evidence):
    tasks: tuple[TaskId, ...] = ()
    services: tuple[str, ...] = ()
    """All tasks of these, also those that the cluster has forgotten. Patterns like `shop.*` count, too."""
    deaths_max: int = Field(default=DEATHS_OF_A_TASK_MAX, ge=0)
    """Of each task."""
    with_present: bool = True
    only_failures: bool = False

    def covers(self, service: str) -> bool:
        return any(fnmatchcase(service, each) for each in self.services)


class NodeEvidence(_Evidence):
    """A node's answer."""

    at: WallTime
    """Its clock when it answered."""
    pressure: NodePressure = NodePressure()
    disk: DiskSpace | None = None
    """Of the agent's data."""
    tasks: tuple[TaskEvidence, ...] = _FEW
    """First those that were named, then those that the node still has; the latest death first."""
    left_out: Count = 0
    """Tasks that did not fit."""
