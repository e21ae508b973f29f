"""Accumulates observations about one run of a task, and determines what ended it. Pure.

- New runs are sampled often and old runs rarely: most crashes happen early, and an idle agent must be cheap.
- The memory history spans the whole run. When it is full, the sample whose neighbours are closest is dropped.
- A metric that can no longer be read keeps its last value.
"""

import signal
from collections import deque
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.model.evidence import DiskSpace, MemorySample, ProbeResult, TaskGauges, TaskTermination, TerminationCause
from swarmlet.model.signals import SIGNAL_MAX, signal_name
from swarmlet.node.runtime.cgroups import OUT_OF_MEMORY
from swarmlet.node.tasks.events import ProbeFinished
from swarmlet.node.tasks.private_values import TaskOutputFilter
from swarmlet.node.tasks.restarts import SIGNAL_EXIT_BASE
from swarmlet.node.tasks.state import RunOutcome

PROBES_MAX = 8
SAMPLES_MAX = 24
SAMPLE_EVERY_S_MIN = 1.0
SAMPLE_EVERY_S_MAX = 60.0
CRASH_SIGNALS = (
    signal.SIGSEGV,
    signal.SIGABRT,
    signal.SIGBUS,
    signal.SIGFPE,
    signal.SIGILL,
    signal.SIGTRAP,
    signal.SIGPIPE,
)
"""Signals that a program causes itself."""


class _ProbeStreak(NamedTuple):
    """Consecutive identical results of one probe."""

    result: ProbeFinished
    last_at: float
    length: int


class TaskRunHistory:
    """Resource samples and probe results collected during one run of a task."""

    def __init__(self) -> None:
        self.start_requested_at: float | None = None
        """Unix time at which the agent started the container, or None if it adopted a running one."""
        self.address = ""
        self.was_ready = False
        self.kill_at: float | None = None
        """Monotonic time at which the stop grace period ends. None unless the stop signal was sent."""
        self.next_sample_at: float | None = None
        """Monotonic time of the next sample. None until the container runs."""
        self.gauges = TaskGauges()
        self.oom_killed_at: float | None = None
        self.listening_ports: tuple[str, ...] = ()
        self.tmpfs: tuple[DiskSpace, ...] = ()
        self._running_since = 0.0
        self._memory: list[tuple[float, int]] = []
        """The memory samples as (Unix time, bytes), oldest first."""
        self._probes: deque[_ProbeStreak] = deque(maxlen=PROBES_MAX)

    def schedule_sample(self, now: float) -> None:
        """Schedule the next resource sample, at an interval that grows with the run's age."""
        if self.next_sample_at is None:
            self._running_since = now
        age_s = now - self._running_since
        self.next_sample_at = now + min(max(age_s / 4, SAMPLE_EVERY_S_MIN), SAMPLE_EVERY_S_MAX)

    def record_gauges(self, usage: TaskGauges, at: float) -> None:
        """Record a sample of the task's resource metrics."""
        if usage.memory_events.get("oom_kill", 0) > self.gauges.memory_events.get("oom_kill", 0):
            self.oom_killed_at = at
        # A metric that could not be read this time keeps its previous value.
        self.gauges = self.gauges.model_copy(update=usage.model_dump(exclude_defaults=True))
        if usage.memory_bytes is None:
            return
        samples = self._memory
        samples.append((at, usage.memory_bytes))
        if len(samples) > SAMPLES_MAX:
            # Drop the sample whose neighbours are closest in time, so that the history still spans the whole run.
            times = [sampled_at for sampled_at, _ in samples]
            densest_index = min(range(1, SAMPLES_MAX), key=lambda index: times[index + 1] - times[index - 1])
            del samples[densest_index]

    def record_probe(self, result: ProbeFinished, at: float) -> None:
        """Record a probe result, counting consecutive identical results as one entry."""
        result = replace(result, sample=None)  # measurements differ even between identical results
        length = 1
        # Find the latest entry of the same kind of probe (health or readiness), and extend it if the result is equal.
        for streak in reversed(self._probes):
            if streak.result.readiness == result.readiness:
                if streak.result == result:
                    self._probes.remove(streak)
                    length += streak.length
                break
        self._probes.append(_ProbeStreak(result, at, length))

    def memory_history(self) -> tuple[MemorySample, ...]:
        """Return the memory samples, oldest first."""
        return tuple(MemorySample(at=at, memory_bytes=size) for at, size in self._memory.copy())

    def probe_results(self, redact: TaskOutputFilter) -> tuple[ProbeResult, ...]:
        """Return the recent probe results, with secrets redacted."""
        results = []
        for result, at, count in self._probes.copy():  # copy, since this runs in a thread while probes are added
            redacted = ProbeResult(
                at=at,
                verdict=result.verdict.value,
                count=count,
                is_readiness=result.readiness,
                message=redact(result.message),
                output=redact(result.output),
                exit_code=result.exit_code,
            )
            results.append(redacted)
        return tuple(results)

    def describe_termination(self, outcome: RunOutcome, redact: TaskOutputFilter) -> TaskTermination:
        """Describe how the run ended: its cause, exit code and signal."""
        # A process that is killed by signal N has the exit code 128 + N.
        signal_number = (outcome.exit_code or 0) - SIGNAL_EXIT_BASE
        is_overdue = self.kill_at is not None and outcome.at >= self.kill_at
        return TaskTermination(
            by=self._determine_termination_cause(outcome, signal_number),
            exit_code=outcome.exit_code,
            signal=signal_name(signal_number) if 0 < signal_number <= SIGNAL_MAX else "",
            reason=redact(outcome.why),
            is_image_unavailable=outcome.is_image_unavailable,
            ignored_stop_signal=signal_number == signal.SIGKILL and is_overdue,
        )

    def _determine_termination_cause(self, outcome: RunOutcome, signal_number: int) -> TerminationCause:
        """Return what ended a run: the agent, the OOM killer, a signal from outside, or the program itself."""
        if outcome.by is not None:
            return outcome.by
        cgroup_shows_oom_kill = signal_number == signal.SIGKILL and self.gauges.memory_events.get("oom_kill")
        if OUT_OF_MEMORY in outcome.why or cgroup_shows_oom_kill:
            return TerminationCause.OUT_OF_MEMORY
        if outcome.exit_code is None:
            return TerminationCause.UNKNOWN
        if 0 < signal_number <= SIGNAL_MAX and signal_number not in CRASH_SIGNALS:
            return TerminationCause.SIGNAL
        return TerminationCause.EXIT
