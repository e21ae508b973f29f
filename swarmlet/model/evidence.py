"""Diagnostic data that a node collects about a task, both live and at its recent crashes.

A `TaskSnapshot` has the same shape for a running task, a crashed one and one that never started. The node keeps the
snapshots and serves them to voters on request; only a `LastCrash` (`model.observed`) is gossiped.

- None means that the node could not measure the value. A limit of None means unlimited.
- Timestamps are Unix times on the task's node.
- Secret values and environment values are never included. The types strip terminal escapes and bound all sizes,
  including in responses from other nodes.
"""

import re
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Annotated, Literal

from pydantic import AfterValidator, ConfigDict, Field

from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import TaskId

LINES_MAX = 100
TEXT_CHARS_MAX = 1000
ITEMS_MAX = 64
"""Maximum length of the lists that have no limit of their own."""
CRASHES_PER_TASK_MAX = 5
SERVICES_MAX = 200
QUERY_S_MAX = 120
RECENT_WORK_S = 300.0
"""For how long a failed request, a logged error or an OOM kill counts as evidence about a running task."""

_ESCAPES = re.compile(
    r"\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b\n]*(\x07|\x1b\\)|[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]"
)
"""Matches CSI and OSC terminal sequences, control characters, and Unicode marks that change the text direction."""


def strip_terminal_escapes(text: str) -> str:
    """Remove terminal escape sequences (ECMA-48) and control characters, except tabs and newlines."""
    return _ESCAPES.sub("", text)


Text = Annotated[str, AfterValidator(lambda text: strip_terminal_escapes(text[: 4 * TEXT_CHARS_MAX])[:TEXT_CHARS_MAX])]
"""A string that validation strips of terminal escapes and cuts to `TEXT_CHARS_MAX`.

The first, longer cut bounds the work of stripping, and leaves room for the escapes.
"""
Count = Annotated[int, Field(ge=0, lt=2**63)]
WallTime = Annotated[float, Field(ge=0, lt=1e11)]
_BOUNDED_LIST = Field(default=(), max_length=ITEMS_MAX)


class _Evidence(FrozenModel):
    model_config = ConfigDict(extra="ignore", allow_inf_nan=False)  # a newer release may send more fields


class TerminationCause(StrEnum):
    """The cause of a container's termination."""

    EXIT = "exit"
    """The program exited, or crashed with a signal like SIGSEGV or SIGABRT."""
    OUT_OF_MEMORY = "out_of_memory"
    HEALTH_CHECK = "health_check"
    """The agent stopped it because it was unhealthy."""
    STOP = "stop"
    """The agent stopped it because the desired state no longer includes it."""
    LEASE = "lease"
    """The task is exclusive and its lease expired."""
    SIGNAL = "signal"
    """A process in the container or on the host, not the agent, sent it a signal."""
    NOT_STARTED = "not_started"
    """The image could not be pulled, or the engine refused to create or start the container."""
    UNKNOWN = "unknown"
    """The exit was not observed, or the container disappeared."""


class TaskTermination(_Evidence):
    """The cause and exit status of a container's termination."""

    by: TerminationCause
    exit_code: Annotated[int, Field(ge=-255, le=255)] | None = None
    signal: Text = ""
    """Signal name such as 'SIGKILL', if the exit code is 128 plus a signal number."""
    reason: Text = ""
    """Human-readable reason; the engine's error message if it refused to start the container."""
    is_image_unavailable: bool = False
    """The container was not started because its image could not be pulled."""
    ignored_stop_signal: bool = False
    """The task exceeded its grace period, so the agent killed it."""

    @property
    def is_failure(self) -> bool:
        """Whether the termination was neither a requested stop nor an exit with status 0."""
        is_clean_exit = self.by is TerminationCause.EXIT and self.exit_code == 0
        return self.by is not TerminationCause.STOP and not is_clean_exit


class TaskGauges(_Evidence):
    """Resource usage and limits of a container. Counters start at zero with each restart."""

    memory_bytes: Count | None = None
    """The working set. After a crash, this, `pids` and `open_files` come from the last sample before it."""
    memory_peak_bytes: Count | None = None
    """Includes the page cache."""
    memory_limit_bytes: Count | None = None
    memory_events: dict[Text, Count] = Field(default_factory=dict, max_length=ITEMS_MAX)
    """Contents of `memory.events`. With cgroup v1, only `oom_kill` and `max` (times the limit was hit)."""
    pids: Count | None = None
    pids_peak: Count | None = None
    pids_limit: Count | None = None
    forks_refused: Count | None = None
    """How often the process limit has prevented a fork."""
    open_files: Count | None = None
    """Open files of the process that is closest to its limit."""
    open_files_limit: Count | None = None
    connections: Count | None = None
    """Established TCP connections in its network namespace."""
    cpu_periods: Count | None = None
    cpu_periods_throttled: Count | None = None


class MemorySample(_Evidence):
    """A task's memory usage at one point in time."""

    at: WallTime
    memory_bytes: Count


class NodePressure(_Evidence):
    """Pressure stall information (PSI): percent of the last 10 s in which some process waited for each resource."""

    cpu: float | None = None
    memory: float | None = None
    io: float | None = None


class DiskSpace(_Evidence):
    """Size and free space of a file system."""

    path: Text
    """Path in the container: `/` or a mount target. Empty for the agent's data disk."""
    size_bytes: Count
    free_bytes: Count
    free_inodes: Count | None = None
    read_only: bool = False


class OutputLine(_Evidence):
    """A line of a container's log output."""

    at: WallTime
    stream: Literal["stdout", "stderr"]
    text: Text


class ProbeResult(_Evidence):
    """The result of a health or readiness probe. Identical consecutive results are merged."""

    at: WallTime
    """Time of the last merged result."""
    verdict: Literal["passed", "failed", "inconclusive"]
    count: Count = 1
    is_readiness: bool = False
    message: Text = ""
    output: Text = ""
    """The command's output, or the HTTP status line and the start of the body."""
    exit_code: Annotated[int, Field(ge=-255, le=255)] | None = None
    """The exit status of a probe's command."""


class DependencyState(_Evidence):
    """Task counts of a service that this task depends on."""

    service: Text
    """STACK.SERVICE of an entry of `depends_on`."""
    ready: Count
    desired: Count
    completed: Count = 0
    """Tasks that have exited with status 0."""


class DnsLookup(_Evidence):
    """The latest DNS response to a task's query for a name. Cache hits do not update `at`."""

    at: WallTime
    name: Text
    """In lower case, without the trailing dot."""
    type: Text = "A"
    outcome: Text
    """'NOERROR', 'NXDOMAIN', 'SERVFAIL' …"""
    answers: tuple[Text, ...] = _BOUNDED_LIST
    service: Text = ""
    """The service that has this name, if any."""


class RefusalReason(StrEnum):
    """The reason why the data plane refused a task's connection."""

    NO_TASKS = "no_tasks"
    """The service has no ready task."""
    UNREACHABLE = "unreachable"
    """The service has ready tasks, but none accepted the connection."""
    NOT_ALLOWED = "not_allowed"
    """Denied by network policy: networks or `allow_from`."""
    OVER_LIMIT = "over_limit"
    NO_SERVICE = "no_service"
    """No service has that service IP."""


class RefusedConnection(_Evidence):
    """A task's refused outgoing connections to one destination."""

    at: WallTime
    """Time of the last attempt."""
    to: Text
    """STACK.SERVICE, or the IP address if it belongs to no service."""
    port: Count
    reason: RefusalReason
    count: Count = 1


class ErrorReport(_Evidence):
    """The failed requests in one of the data plane's periodic reports."""

    age_s: WallTime
    errors: Count


class RequestOutcomes(_Evidence):
    """The outcome of a service's latest HTTP requests."""

    requests: Count = 0
    client_errors: Count = 0
    server_errors: Count = 0
    last_error_age_s: WallTime = 0.0
    """The age of the last server error, or of the last request if there was none."""
    requests_since: Count = 0
    """The number of requests after the last server error."""
    certificate_problem: Text = ""
    """The reason for the last server error, if the ingress has rejected a task's certificate."""
    error_reports: tuple[ErrorReport, ...] = _BOUNDED_LIST
    """When the server errors occurred or, if there were none, the client errors."""


class PortOutcomes(_Evidence):
    """The TCP connections to a published port or to a port of a service IP."""

    port: Count
    proxied: Count = 0
    """The total of connections to the current tasks through the proxy."""
    unserved: Count = 0
    """Recent connections that no task accepted, or that exceeded the service's connection limit."""
    reset: Count = 0
    """Recent connections that the task reset."""
    connections: Count = 0
    """The recent connections, failed or not, from the first failure on. `unserved` and `reset` are part of them."""
    connections_since: Count = 0
    """The connections after the last failure (see `dataplane.protocol.port_stats.PortFailures`)."""
    last_failure_age_s: WallTime = RECENT_WORK_S


class TaskSnapshot(_Evidence):
    """Diagnostic data about a task at one point in time."""

    at: WallTime
    end: TaskTermination | None = None
    """None in a live snapshot."""
    started_at: WallTime | None = None
    """Start of this run; None if the container never started."""
    was_ready: bool = False
    """Whether the task was ever ready during this run."""
    restarts: Count = 0
    image: Text = ""
    image_id: Text = ""
    image_digest: Text = ""
    command: tuple[Text, ...] = _BOUNDED_LIST
    """Entrypoint and command as the engine ran them, or as declared if the container never started."""
    gauges: TaskGauges = TaskGauges()
    oom_killed_at: WallTime | None = None
    """When the node noticed the latest OOM kill of one of this run's processes."""
    memory_history: tuple[MemorySample, ...] = _BOUNDED_LIST
    """Samples over the whole run, oldest first. Longer runs are sampled more sparsely."""
    listening_ports: tuple[Text, ...] = _BOUNDED_LIST
    """TCP listeners such as '127.0.0.1:80', if the container has its own network namespace."""
    pressure: NodePressure = NodePressure()
    disks: tuple[DiskSpace, ...] = _BOUNDED_LIST
    lines: tuple[OutputLine, ...] = Field(default=(), max_length=LINES_MAX)
    """Log output of this run, oldest first."""
    probes: tuple[ProbeResult, ...] = _BOUNDED_LIST
    """Probe results of this run, oldest first."""
    dependencies: tuple[DependencyState, ...] = _BOUNDED_LIST
    lookups: tuple[DnsLookup, ...] = _BOUNDED_LIST
    refused: tuple[RefusedConnection, ...] = _BOUNDED_LIST
    missing: tuple[Text, ...] = _BOUNDED_LIST
    """Data that could not be collected, with the reasons."""

    @property
    def is_failure(self) -> bool:
        """Whether the snapshot records a failed run."""
        return self.end is not None and self.end.is_failure


class TaskEvidence(_Evidence):
    """The live snapshot and the crash snapshots of a task."""

    task: Annotated[TaskId, Field(pattern=r"^[A-Za-z0-9_.-]{1,128}$")]
    service: Text
    revision: Text = ""
    slot: Count = 0
    now: TaskSnapshot | None = None
    """The live snapshot, or None if the task is no longer on its node.

    If no container is running, it describes only the task's surroundings.
    """
    crashes: tuple[TaskSnapshot, ...] = Field(default=(), max_length=CRASHES_PER_TASK_MAX)
    """The most recent terminations, newest first, followed by the very first one."""


class EvidenceQuery(_Evidence):
    """A request to a node for diagnostic data about its tasks."""

    tasks: tuple[TaskId, ...] = ()
    services: tuple[str, ...] = ()
    """Service IDs or patterns such as `shop.*`. Selects all their tasks, including deleted ones."""
    crashes_max: int = Field(default=CRASHES_PER_TASK_MAX, ge=0)
    """Maximum number of crash snapshots per task."""
    include_live: bool = True
    only_failures: bool = False
    requests_of: dict[str, float] = Field(default_factory=dict, max_length=SERVICES_MAX)
    """The services whose latest requests and connections to report, each with the greatest age of a request in s."""
    timeout_s: float = Field(default=1.2, gt=0, le=QUERY_S_MAX)
    """The time after which the node responds with what it has."""

    def matches_service(self, service: str) -> bool:
        """Return whether a service ID matches one of the query's patterns."""
        return any(fnmatchcase(service, pattern) for pattern in self.services)


class NodeEvidence(_Evidence):
    """A node's response to an `EvidenceQuery`."""

    at: WallTime
    """The node's clock at the time of the response."""
    pressure: NodePressure = NodePressure()
    disk: DiskSpace | None = None
    """The agent's data disk."""
    tasks: tuple[TaskEvidence, ...] = _BOUNDED_LIST
    """Explicitly requested tasks first, then tasks still on the node; most recent crash first."""
    requests: dict[Text, RequestOutcomes] = Field(default_factory=dict, max_length=SERVICES_MAX)
    """The latest requests through this node's ingress, by service."""
    ports: dict[Text, Annotated[tuple[PortOutcomes, ...], Field(max_length=ITEMS_MAX)]] | None = Field(
        default_factory=dict, max_length=SERVICES_MAX
    )
    """The connections through this node's proxy, by service. None if the data plane did not respond."""
    omitted: Count = 0
    """Number of tasks omitted because of the size limit."""
