"""Jobs that run to completion: their settings (`JobPolicy`) and stored state (`Job`, `JobRun`).

A job is a service whose spec has a `JobPolicy`. Each execution is a run. A run has numbered completions, each of which
must exit with status 0 once. Its tasks record the run ID (`Task.run`) and their outcome (`Task.outcome`). All tasks of
an active run are kept, so the remaining work can be derived from the store alone. Keys: `jobs/SERVICE`, `job_runs/RUN`.
"""

from enum import StrEnum
from typing import NewType

from pydantic import Field

from swarmlet._util.backoff import Backoff
from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import NodeId, RevisionHash, ServiceId
from swarmlet.model.texts import CiphertextBase64, EncryptedText, MovedText, PublicLocation, PublicName, PublicSetting

JOBS = "jobs/"
JOB_RUNS = "job_runs/"
ONE_OFF_RUNS = "one_off_runs/"

RunId = NewType("RunId", str)

COMPLETIONS_MAX = 10_000
RETRIES_MAX = 1_000
HISTORY_MAX = 1_000
BACKOFF_MAX_S = 360.0
"""Maximum delay between retries, as in Kubernetes."""


class ConcurrencyPolicy(StrEnum):
    """The action taken when a scheduled run is due while an earlier run is still active."""

    ALLOW = "allow"
    FORBID = "forbid"
    """Skip the new run."""
    REPLACE = "replace"
    """Cancel the earlier run, and start the new one once its tasks have stopped."""


class JobPolicy(FrozenModel):
    """A job's completions, retries, schedule and history limits."""

    completions: int = Field(default=1, ge=1, le=COMPLETIONS_MAX)
    """Number of successful tasks that a run needs. Ignored in global mode, which runs once on every node."""
    parallelism: int = Field(default=0, ge=0, le=COMPLETIONS_MAX)
    """Maximum number of concurrent tasks per run. 0 means one per completion."""
    retries: int = Field(default=3, ge=0, le=RETRIES_MAX)
    """Number of retries per completion before the run fails."""
    backoff_s: float = Field(default=10.0, ge=0)
    """Delay before the first retry. It doubles with each further retry, up to `BACKOFF_MAX_S`."""
    deadline_s: float = Field(default=0.0, ge=0)
    """A run that takes longer fails, and its tasks are stopped. 0 means no deadline."""
    schedule: PublicSetting = ""
    """A cron expression with five fields, or six with seconds first. Empty runs once per deployed revision."""
    time_zone: PublicSetting = "UTC"
    concurrency: ConcurrencyPolicy = ConcurrencyPolicy.FORBID
    history: int = Field(default=10, ge=0, le=HISTORY_MAX)
    """Number of most recent successful runs to keep, and likewise of failed or cancelled runs."""

    def max_parallel_tasks(self, completions: int) -> int:
        """Return how many tasks of a run may be active at the same time."""
        return min(self.parallelism or completions, completions)

    def retry_delay_s(self, failures: int) -> float:
        """Return the retry delay after a completion has failed `failures` times (at least 1)."""
        return Backoff(self.backoff_s, max(BACKOFF_MAX_S, self.backoff_s)).delay_s(failures)


class Job(StoredModel, key=JOBS + "{service}"):
    """The stored scheduling state of a job."""

    service: ServiceId
    deployed: RevisionHash = RevisionHash("")
    """For an unscheduled job, the last revision that ran because it was deployed."""
    schedule_key: PublicSetting = ""
    """The schedule and time zone that `scheduled_until` refers to."""
    scheduled_until: float = 0.0
    """Unix time up to which all scheduled runs have been handled. They are never triggered again."""
    last_number: int = 0
    """Number of the most recent run."""
    missed: int = 0
    """Number of scheduled runs missed because no leader was available to start them."""
    missed_last: float = 0.0
    skipped: int = 0
    """Number of scheduled runs skipped because an earlier run was still active."""
    skipped_last: float = 0.0


class RunTrigger(StrEnum):
    """The event that triggered a job run."""

    DEPLOY = "deploy"
    SCHEDULE = "schedule"
    REQUEST = "request"
    ONE_OFF = "one-off"


class RunState(StrEnum):
    """The lifecycle state of a job run."""

    PENDING = "pending"
    """None of its tasks has started yet."""
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"

    @property
    def is_active(self) -> bool:
        """Whether the run is pending or running."""
        return self in (RunState.PENDING, RunState.RUNNING)


class JobRun(StoredModel, key=JOB_RUNS + "{id}"):
    """One execution of a job, with the policy and revision that it started with."""

    id: RunId
    service: ServiceId
    number: int
    """Sequence number for display, starting at 1."""
    revision: RevisionHash
    policy: JobPolicy
    cause: RunTrigger
    scheduled_at: float = 0.0
    """The scheduled Unix time, or 0 if the run was not triggered by the schedule."""
    nodes: tuple[NodeId, ...] = ()
    """For a global job, the target nodes in slot order."""
    state: RunState = RunState.PENDING
    created_at: float
    started_at: float = 0.0
    """When its first task was assigned, or 0."""
    ended_at: float = 0.0
    reason: EncryptedText = ""
    """Why it failed or was cancelled."""
    started: int = 0
    """Total number of tasks started. Each start updates the run, so two leaders cannot both start tasks."""
    succeeded: int = 0
    """Completions reached."""
    failed: int = 0
    """Tasks that failed."""
    lost: int = 0
    """Tasks that ended through node failure, eviction or preemption. They do not count as failures."""

    @property
    def completions(self) -> int:
        """The number of successful tasks that this run needs."""
        is_global = bool(self.nodes)
        return len(self.nodes) if is_global else self.policy.completions


class OneOffOverrides(FrozenModel):
    """The fields of a `TaskTemplate` that a one-off command replaces, encrypted in the same way. None keeps a field."""

    command: tuple[MovedText, ...] | None = None
    entrypoint: tuple[MovedText, ...] | None = None
    environment: dict[PublicName, MovedText] | None = None
    """All variables, including the service's own."""
    encrypted_command: CiphertextBase64 | None = Field(default=None, repr=False)
    encrypted_entrypoint: CiphertextBase64 | None = Field(default=None, repr=False)
    encrypted_environment: CiphertextBase64 | None = Field(default=None, repr=False)
    user: PublicName | None = None
    working_dir: PublicLocation | None = None
    tty: bool = False
    stdin_open: bool = False


class OneOffRun(JobRun, key=ONE_OFF_RUNS + "{id}"):
    """A single command in a new task of any service (`swarmlet run`). While it is pending, `reason` explains why."""

    overrides: OneOffOverrides
    needs_dependencies: bool = True
    """It waits for the service's `depends_on`, as the service's first task does."""
    exit_code: int | None = None


class TaskOutcome(StrEnum):
    """The result of a job task, as committed by the leader."""

    NONE = ""
    """The task has not ended or does not belong to a run."""
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    LOST = "lost"
    """Ended through node failure, eviction or preemption. It is retried without counting as a failure."""
    STOPPED = "stopped"
    """Its run ended before it did, or its job was removed."""
