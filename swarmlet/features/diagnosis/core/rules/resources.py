"""Diagnosis rules for exhausted memory, pids, file descriptors, disk space and connections.

High usage alone is not a fault, and neither is a message alone: the kernel also says 'No space left on device' for
inotify watches, and 'Cannot allocate memory' for memory maps. Each claim is therefore compared with its counter.
"""

from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.features.diagnosis.core.calls import find_suspected_callees, list_logged_causes
from swarmlet.features.diagnosis.core.cases import TaskUnderDiagnosis
from swarmlet.features.diagnosis.core.hypotheses import EvidenceStrength, Hypothesis, RootCause
from swarmlet.features.diagnosis.core.rules.rule import TaskDiagnosisRule, score_measurement
from swarmlet.model.evidence import RECENT_WORK_S, DiskSpace, TaskGauges, TerminationCause
from swarmlet.model.quantities import format_duration, format_size

LEAK_S_MIN = 30.0
"""How long memory must grow before a leak is suspected, since programs also grow while they start."""
NEAR_LIMIT_FRACTION = 0.9
THROTTLED_SHARE = 0.25
DISKS_SHOWN_MAX = 3
FULL_BYTES = 4 * 2**20
"""A disk with less free space counts as full, if that is also at most 1% of its size."""
NEARLY_FULL_BYTES = 64 * 2**20
"""A program often deletes the file that did not fit, so this much may be free again after its error."""
OPEN_CONNECTIONS_MIN = 3
"""A "too many connections" error is believed only if the server has at least this many open connections."""


class UsageReading(NamedTuple):
    """A task's measured usage of one limited resource, such as memory or open files."""

    text: str
    """The evidence line that states the usage, or states that it could not be read."""
    is_exhausted: bool = False
    service: str = ""
    """The service whose usage was measured, if the measurement is about a server that the task may be calling."""


class OutOfMemoryRule(TaskDiagnosisRule):
    """Diagnosis rule for a task that the OOM killer has hit."""

    cause = RootCause.OUT_OF_MEMORY
    summary = "runs out of memory"
    advice = "raise `deploy.resources.limits.memory`, or fit the program's heap and workers to it"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the OOM killer ended the task, or recently killed one of its processes."""
        usage = case.run.gauges
        was_oom_killed = case.termination_cause is TerminationCause.OUT_OF_MEMORY
        kills = usage.memory_events.get("oom_kill", 0)
        limit = usage.memory_limit_bytes
        last_kill_at = case.run.oom_killed_at or case.run.at  # a kill at an unknown time counts as recent
        last_kill_age_s = case.run.at - last_kill_at
        lost_process_recently = bool(kills) and last_kill_age_s <= RECENT_WORK_S
        if not (was_oom_killed or lost_process_recently):
            return None
        peak = f"its peak was {format_size(usage.memory_peak_bytes)}" if usage.memory_peak_bytes else ""
        where = f"at its limit of {format_size(limit)}" if limit else "on its node"
        killed = f"the kernel's OOM killer killed {kills or 1} of its processes"
        # A failing task that survived the kill of one of its processes may fail for another reason, so it scores lower.
        may_have_other_cause = case.is_failing and not was_oom_killed
        score = EvidenceStrength.LOGGED if may_have_other_cause else EvidenceStrength.MEASURED
        return self.build_hypothesis(case, score, f"{self.summary} {where}", killed, peak)


class MemoryLeakRule(TaskDiagnosisRule):
    """Diagnosis rule for a memory leak."""

    cause = RootCause.MEMORY_LEAK
    advice = "find what the program retains (a heap profile), or bound its cache; a higher limit only delays the crash"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if memory grew in each third of the run, and has run out or is about to."""
        history = case.run.memory_history
        limit = case.run.gauges.memory_limit_bytes
        if len(history) < 3:
            return None

        # Programs also grow while they start, so the growth must be large, long and steady: over a quarter of the final
        # size, for at least `LEAK_S_MIN`, and with at least a tenth of the growth in each third of the samples.
        last_index = len(history) - 1
        boundaries = sorted({0, last_index // 3, 2 * last_index // 3, last_index})
        sizes = [history[index].memory_bytes for index in boundaries]
        growth_bytes = sizes[-1] - sizes[0]
        span_s = history[-1].at - history[0].at
        has_paused = any(later - earlier < growth_bytes / 10 for earlier, later in pairwise(sizes))
        if growth_bytes <= sizes[-1] / 4 or span_s < LEAK_S_MIN or has_paused:
            return None

        growth = f"its memory grew steadily from {format_size(sizes[0])} to {format_size(sizes[-1])}"
        growth += f" in {format_duration(span_s)}"
        ceiling = f"its limit of {format_size(limit)}" if limit else "all available memory"
        # Memory has run out. The leak explains the OOM kill, so it scores one point more.
        if case.is_failing and (shortage := OutOfMemoryRule().examine(case)):
            summary = f"leaks memory up to {ceiling}"
            return self.build_hypothesis(case, shortage.score + 1, summary, growth, *shortage.evidence)

        # Memory has not run out yet. Predict when it will, if it still grows and the remaining room is at most half of
        # the growth so far.
        still_grows = history[-1].memory_bytes > history[-3].memory_bytes  # over the last two intervals
        if case.run.end or not limit or not still_grows:
            return None
        room_bytes = limit - sizes[-1]
        if room_bytes > growth_bytes / 2:
            return None
        time_left = format_duration(room_bytes / growth_bytes * span_s)
        summary = f"seems to leak memory, and reaches {ceiling} in {time_left}"
        return self.build_hypothesis(case, EvidenceStrength.CIRCUMSTANTIAL, summary, growth)


class LimitRule(TaskDiagnosisRule):
    """Diagnosis rule for a resource limit that a task has reached. `read` measures the usage of that resource."""

    def __init__(
        self, cause: RootCause, read: Callable[[TaskUnderDiagnosis], UsageReading], summary: str, advice: str
    ) -> None:
        self.cause = cause
        self.read = read
        self.summary = summary
        self.advice = advice

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the counter is at its limit, scored higher if the task says so too."""
        clue = case.clues.get(self.cause)  # the task's error message about this resource, if any
        reading = self.read(case)
        usage = case.run.gauges
        if not reading.is_exhausted:
            return None
        hypothesis = self.build_hypothesis(case, score_measurement(clue), self.summary, reading.text, clue=clue)
        # Refused forks are confirmed as the cause if the task is still near its pids limit, or if it logs a lack of
        # memory, which is how .NET reports a refused fork.
        still_lacks_pids = is_near_limit(usage.pids, usage.pids_limit) or RootCause.OUT_OF_MEMORY in case.clues
        if self.cause is RootCause.PIDS_LIMIT and still_lacks_pids:
            return replace(hypothesis, score=EvidenceStrength.CONFIRMED)
        # A ready task that is at its limit but logs no error is "latent": it is reported only if a caller fails.
        is_latent = not case.is_failing and clue is None
        # `reading.service` names the server if a server's usage was measured. The finding is then about that server.
        return replace(hypothesis, origin=reading.service, is_latent=is_latent)


def _read_memory(case: TaskUnderDiagnosis) -> UsageReading:
    """Read the task's memory usage. It counts as exhausted only if the task also logs an out-of-memory error."""
    used = case.run.gauges.memory_bytes
    limit = case.run.gauges.memory_limit_bytes
    if used is None:
        return UsageReading("its memory usage could not be read")
    text = f"it last used {format_size(used)} of memory; its limit is {format_size(limit) if limit else 'not set'}"
    return UsageReading(text, is_exhausted=RootCause.OUT_OF_MEMORY in case.clues and is_near_limit(used, limit))


def _read_forks(case: TaskUnderDiagnosis) -> UsageReading:
    refused = case.run.gauges.forks_refused
    limit = case.run.gauges.pids_limit or "that of its node"
    if refused is None:
        return UsageReading("its number of refused forks could not be read")
    return UsageReading(f"the kernel refused {refused} of its forks; its limit is {limit}", is_exhausted=refused > 0)


def _read_open_files(case: TaskUnderDiagnosis) -> UsageReading:
    used = case.run.gauges.open_files
    limit = case.run.gauges.open_files_limit
    if used is None:
        return UsageReading("its number of open files could not be read")
    return UsageReading(
        f"it had {used} of {limit} files open when it was last sampled", is_exhausted=is_near_limit(used, limit)
    )


def read_disks(case: TaskUnderDiagnosis) -> UsageReading:
    """Read the free space of the file systems to which a task can write."""
    # The disk with an empty path is the agent's data disk, which matters only if the container never started.
    never_started = not case.run.started_at
    disks = [disk for disk in case.run.disks if not disk.read_only and (disk.path or never_started)]
    disks.sort(key=lambda disk: disk.free_bytes)
    for disk in disks:
        # If the task logs that a disk is full, a disk with little free space confirms that.
        has_little_space = disk.free_bytes <= min(NEARLY_FULL_BYTES, disk.size_bytes / 2)
        is_nearly_full = RootCause.DISK_FULL in case.clues and has_little_space
        if text := describe_full_disk(disk):
            return UsageReading(text, is_exhausted=True)
        if is_nearly_full:
            return UsageReading(_describe_space(disk), is_exhausted=True)

    # No disk is full: report the paths that could not be measured, and the disks with the least free space.
    unmeasured_paths = sorted(set(case.task.template.writable_paths) - {disk.path for disk in disks})
    gaps = (
        [f"the free space of {', '.join(unmeasured_paths) or 'its disks'} could not be read"]
        if unmeasured_paths or not disks
        else []
    )
    return UsageReading("; ".join((*gaps, *map(_describe_space, disks[:DISKS_SHOWN_MAX]))))


def _read_connections(case: TaskUnderDiagnosis) -> UsageReading:
    """Count the open connections of the server behind a "too many connections" error.

    The server's limit is in its own configuration, so the count cannot be compared with the limit.
    """
    if (clue := case.clues.get(RootCause.DEPENDENCY_FULL)) is None:
        return UsageReading("")
    # A server and its clients print the same error. The server is therefore the called service that printed it too, or
    # else the only called service, or else the task's own service.
    callees = [case.facts.services[id_] for id_ in find_suspected_callees(case, clue)]
    callees_with_same_error = [callee for callee in callees if RootCause.DEPENDENCY_FULL in list_logged_causes(callee)]
    server, *other_candidates = callees_with_same_error or callees or [case.service]
    connection_counts = []
    for task in server.tasks:
        live_snapshot = task.now
        if live_snapshot and task.is_desired and live_snapshot.gauges.connections is not None:
            connection_counts.append(live_snapshot.gauges.connections)
    is_server_ambiguous = bool(other_candidates)
    if is_server_ambiguous or not connection_counts:
        return UsageReading("the server's number of connections could not be read")

    connection_count = max(connection_counts)
    text = f"{server.id} holds {connection_count} open connections; its own limit cannot be read"
    return UsageReading(
        text, is_exhausted=connection_count >= OPEN_CONNECTIONS_MIN and clue.is_dominant, service=server.id
    )


DISK_RULE = LimitRule(RootCause.DISK_FULL, read_disks, "has no space left on a disk",
    "free space there, or enlarge the volume, the `tmpfs` or `shm_size`")  # fmt: skip
LIMIT_RULES = (
    LimitRule(RootCause.PIDS_LIMIT, _read_forks, "starts more processes or threads than its limit allows",
        "find what keeps forking (`init: true` reaps zombies), or raise `pids_limit`"),
    LimitRule(RootCause.OUT_OF_MEMORY, _read_memory, OutOfMemoryRule.summary, OutOfMemoryRule.advice),
    DISK_RULE,
    LimitRule(RootCause.OPEN_FILES_LIMIT, _read_open_files, "opens more files and connections than its limit allows",
        "find what the program does not close, or raise `ulimits.nofile`"),
    LimitRule(RootCause.DEPENDENCY_FULL, _read_connections, "rejects clients for having too many connections",
        "find the client that holds them and give it a smaller pool, or raise the server's limit"),
)  # fmt: skip


def describe_unconfirmed_claims(case: TaskUnderDiagnosis, diagnosed_cause: RootCause) -> Iterator[str]:
    """Yield each logged error about an exhausted resource that the measured usage contradicts, with that usage."""
    for rule in LIMIT_RULES:
        is_diagnosed = rule.cause is diagnosed_cause or (
            diagnosed_cause is RootCause.MEMORY_LEAK and rule.cause is RootCause.OUT_OF_MEMORY
        )
        clue = case.clues.get(rule.cause)
        if not clue or is_diagnosed:
            continue
        reading = rule.read(case)
        if not reading.is_exhausted:
            yield str(clue)
            yield f"no counter confirms that: {reading.text}"


def _describe_space(disk: DiskSpace) -> str:
    name = disk.path or "the agent's data disk"
    return f"{name} has {format_size(disk.free_bytes)} of {format_size(disk.size_bytes)} free"


def describe_full_disk(disk: DiskSpace) -> str:
    """Describe a disk that is out of space or inodes, or return an empty string."""
    if disk.read_only or not disk.size_bytes:
        return ""
    if disk.free_bytes <= min(FULL_BYTES, disk.size_bytes // 100):
        return _describe_space(disk)
    return f"{_describe_space(disk)}, but no free inodes" if disk.free_inodes == 0 else ""


def is_near_limit(used: int | None, limit: int | None) -> bool:
    """Return whether usage has reached 90% of a limit."""
    return bool(used and limit and used >= NEAR_LIMIT_FRACTION * limit)


def describe_cpu_throttling(gauges: TaskGauges) -> str:
    """Describe significant CPU throttling, or return an empty string."""
    share = (gauges.cpu_periods_throttled or 0) / (gauges.cpu_periods or 1)
    return f"its CPU limit throttled it {share:.0%} of the time" if share >= THROTTLED_SHARE else ""
