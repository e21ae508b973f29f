"""What a node notes about one run of a task while it lasts, and who ended it. Pure.

Rules:
- A young run is sampled often and an old one seldom: most deaths come early, and an agent at rest must cost little.
- The history of memory spans the whole run. When it is full, the sample whose neighbours are closest goes.
- A figure that can no longer be read keeps its last value.
"""

import signal
from collections import deque

from swarmlet.model.evidence import DiskSpace, EndedBy, MemorySample, ProbeResult, TaskEnd, TaskGauges
from swarmlet.model.signals import LAST, signal_name
from swarmlet.monitoring.crashes.masking import Mask
from swarmlet.node.runtime.cgroups import OUT_OF_MEMORY
from swarmlet.node.tasks.events import ProbeAnswered
from swarmlet.node.tasks.knowledge import RunEnd
from swarmlet.node.tasks.restarts import SIGNALLED

PROBES_MAX, SAMPLES_MAX = 8, 24
SAMPLE_EVERY_S_MIN, SAMPLE_EVERY_S_MAX = 1.0, 60.0
CRASHES = (signal.SIGSEGV, signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGTRAP, signal.SIGPIPE)
"""A program brings these upon itself."""


class RunJournal:
    def __init__(self) -> None:
        self.asked_at: float | None = None
        """Wall time at which the agent asked for its start; None for one that it has adopted."""
        self.address = ""
        self.was_ready = False
        self.kill_at: float | None = None
        """Monotonic time at which its grace period ends; None unless the agent has sent its stop signal."""
        self.sample_at: float | None = None
        """Monotonic time of the next sample; None until it runs."""
        self.gauges = TaskGauges()
        self.listening_ports: tuple[str, ...] = ()
        self.tmpfs: tuple[DiskSpace, ...] = ()
        self._running_since = 0.0
        self._memory: list[tuple[float, int]] = []
        self._probes: deque[tuple[ProbeAnswered, float, int]] = deque(maxlen=PROBES_MAX)

    def plan_sample(self, now: float) -> None:
        if self.sample_at is None:
            self._running_since = now
        self.sample_at = now + min(max((now - self._running_since) / 4, SAMPLE_EVERY_S_MIN), SAMPLE_EVERY_S_MAX)

    def measured(self, gauges: TaskGauges, at: float) -> None:
        self.gauges = self.gauges.model_copy(update=gauges.model_dump(exclude_defaults=True))
        if gauges.memory_bytes is None:
            return
        samples = self._memory
        samples.append((at, gauges.memory_bytes))
        if len(samples) > SAMPLES_MAX:
            del samples[min(range(1, SAMPLES_MAX), key=lambda index: samples[index + 1][0] - samples[index - 1][0])]

    def probed(self, answer: ProbeAnswered, at: float) -> None:
        last = next((each for each in reversed(self._probes) if each[0].readiness == answer.readiness), None)
        if last is not None and last[0] == answer:
            self._probes.remove(last)
            self._probes.append((answer, at, last[2] + 1))
        else:
            self._probes.append((answer, at, 1))

    def memory_history(self) -> tuple[MemorySample, ...]:
        return tuple(MemorySample(at=at, memory_bytes=size) for at, size in self._memory.copy())

    def probes(self, mask: Mask) -> tuple[ProbeResult, ...]:
        return tuple(
            ProbeResult(
                at=at,
                verdict=answer.verdict.value,
                count=count,
                is_readiness=answer.readiness,
                message=mask(answer.message),
                output=mask(answer.output),
            )
            for answer, at, count in self._probes.copy()  # a thread reads them while the run goes on
        )

    def end(self, ended: RunEnd, mask: Mask) -> TaskEnd:
        number = (ended.exit_code or 0) - SIGNALLED
        is_overdue = self.kill_at is not None and ended.at >= self.kill_at
        return TaskEnd(
            by=self._ended_by(ended, number),
            exit_code=ended.exit_code,
            signal=signal_name(number) if 0 < number <= LAST else "",
            reason=mask(ended.why),
            ignored_stop_signal=number == signal.SIGKILL and is_overdue,
        )

    def _ended_by(self, ended: RunEnd, number: int) -> EndedBy:
        if ended.by is not None:
            return ended.by
        if OUT_OF_MEMORY in ended.why or (number == signal.SIGKILL and self.gauges.memory_events.get("oom_kill")):
            return EndedBy.OUT_OF_MEMORY
        if ended.exit_code is None:
            return EndedBy.UNKNOWN
        return EndedBy.SIGNAL if 0 < number <= LAST and number not in CRASHES else EndedBy.ITSELF
