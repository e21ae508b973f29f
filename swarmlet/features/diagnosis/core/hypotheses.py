"""The result of a diagnosis rule: a root cause, the strength of its evidence, and advice."""

from enum import IntEnum, StrEnum

from msgspec import Struct


class RootCause(StrEnum):
    """The root causes that diagnosis can report. Clients depend on these values, so never rename one."""

    APPLICATION_ERROR = "application-error"
    BAD_CONFIGURATION = "bad-configuration"
    BAD_CREDENTIALS = "bad-credentials"
    BAD_IMAGE = "bad-image"
    CERTIFICATE_EXPIRED = "certificate-expired"
    CERTIFICATE_REJECTED = "certificate-rejected"
    CLOCK_SKEW = "clock-skew"
    CRASH_AFTER_RUNNING = "crash-after-running"
    CRASH_AT_START = "crash-at-start"
    DEPENDENCY_MISSING = "dependency-missing"
    DEPENDENCY_FULL = "dependency-full"
    DISK_FULL = "disk-full"
    ENGINE_DAMAGED = "engine-damaged"
    ENGINE_DOWN = "engine-down"
    EXIT_ZERO_LOOP = "exit-zero-loop"
    FAILING_PROBE = "failing-probe"
    FAILING_REQUESTS = "failing-requests"
    HOST_FIREWALL = "host-firewall"
    INCOMPATIBLE_VERSION = "incompatible-version"
    LINKED_MOUNT = "linked-mount"
    MEMORY_LEAK = "memory-leak"
    MISSING_LIBRARY = "missing-library"
    MISSING_MOUNT = "missing-mount"
    MISSING_SECRET = "missing-secret"
    MISSING_VARIABLE = "missing-variable"
    NETWORK_POLICY = "network-policy"
    NO_TASKS = "no-tasks"
    NODE_DOWN = "node-down"
    OPEN_FILES_LIMIT = "open-files-limit"
    OUT_OF_MEMORY = "out-of-memory"
    PERMISSION_DENIED = "permission-denied"
    PIDS_LIMIT = "pids-limit"
    PORT_CONFLICT = "port-conflict"
    PROBE_TOO_EARLY = "probe-too-early"
    READ_ONLY_PATH = "read-only-path"
    SIGNAL = "signal"
    SLOW_START = "slow-start"
    UNKNOWN = "unknown"
    UNSCHEDULABLE = "unschedulable"
    UPSTREAM_TIMEOUT = "upstream-timeout"
    VOLUME_MISSING = "volume-missing"
    VOLUME_OPERATION = "volume-operation"
    VOLUME_UNAVAILABLE = "volume-unavailable"
    WRONG_ARCHITECTURE = "wrong-architecture"
    WRONG_COMMAND = "wrong-command"
    UNKNOWN_HOSTNAME = "unknown-hostname"


UNEXPLAINED_ERRORS = (RootCause.APPLICATION_ERROR, RootCause.FAILING_REQUESTS)
"""The results for a ready task that logs errors or fails requests for no known reason."""
SYMPTOMS = (
    *UNEXPLAINED_ERRORS,
    RootCause.CRASH_AT_START,
    RootCause.CRASH_AFTER_RUNNING,
    RootCause.SLOW_START,
    RootCause.PROBE_TOO_EARLY,
    RootCause.UNKNOWN,
)
"""The results that only say how a task fails, and not why. No measurement tells a slow start from one that is stuck."""


class EvidenceStrength(IntEnum):
    """The score scale for hypotheses: measurements outrank program output, which outranks a bare symptom."""

    NONE = 10
    SYMPTOM = 30
    """The evidence only shows how the task fails."""
    CIRCUMSTANTIAL = 45
    """Something related is wrong, but nothing links it to the failure."""
    LOGGED = 70
    """The program's last line names the cause, and the program exits with it. Earlier lines score less."""
    CONFIRMED = 90
    """The program's output names the cause, and a fact confirms it."""
    MEASURED = 95
    """The kernel, the container engine or the cluster observed the cause directly."""


class Hypothesis(Struct, frozen=True):
    """A possible root cause proposed by a diagnosis rule, with its score, evidence and advice."""

    cause: RootCause
    score: int
    """The strength of the evidence, on the scale of `EvidenceStrength`."""
    summary: str
    """A phrase that follows the service's name. It quotes no container output, so it may be gossiped."""
    evidence: tuple[str, ...] = ()
    advice: str = ""
    command: str = ""
    quote: str = ""
    """The line of output that best shows the cause."""
    callees: tuple[str, ...] = ()
    """The called services whose own problems would explain this problem."""
    origin: str = ""
    """The service or node that the summary is about, if that is not the examined service."""
    is_latent: bool = False
    """True for a condition that is not a failure by itself, and is reported only if it explains a caller's failure."""

    @property
    def confidence(self) -> str:
        """The confidence in this root cause, derived from its score. `none` if only the symptom is known."""
        if self.cause in SYMPTOMS or self.score == EvidenceStrength.SYMPTOM:
            return "none"
        if self.score > EvidenceStrength.LOGGED:
            return "high"
        return "medium" if self.score > EvidenceStrength.CIRCUMSTANTIAL else "low"
