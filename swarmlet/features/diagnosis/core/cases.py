"""Examines one task: its symptom, the run that shows it, and the clues in that run's output.

- A task has recovered once it is ready and has clearly outlived its failed runs. Programs often crash until their
  database is up, and are healthy afterwards.
- A *clue* is a line that claims a known cause. It is only a reason for a rule to look for a measurement.
- Lines closer to the end of the output weigh more. A line after which the program kept working does not count.
- Healthy programs print errors too. In a ready task, only a still repeating error or a recent resource shortage is a
  clue: a server may log a shortage once and then refuse all clients. If the task *malfunctions* (its requests fail, or
  it repeats an unknown error or a stack trace), its other recent errors count too.
- Ages are differences between one node's timestamps, so clock skew does not affect them.
"""

import re
from collections.abc import Iterator, Sequence
from enum import IntEnum
from functools import cached_property
from typing import NamedTuple

from msgspec import Struct

from swarmlet.features.diagnosis.core import requests
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, HostFacts, RevisionFacts, ServiceFacts, TaskFacts
from swarmlet.features.diagnosis.core.hypotheses import EvidenceStrength, RootCause
from swarmlet.features.diagnosis.core.output import (
    GIVING_UP,
    LineGroup,
    count_logged_requests,
    group_lines,
    normalize_line,
    quote,
)
from swarmlet.features.diagnosis.core.phrases import classify_log_lines
from swarmlet.model.evidence import (
    LINES_MAX,
    RECENT_WORK_S,
    OutputLine,
    ProbeResult,
    TaskSnapshot,
    TaskTermination,
    TerminationCause,
)
from swarmlet.model.observed import Health, Phase

USUAL_START_S = 5.0
"""A task is not considered late before it has run this long."""
SINGLE_CRASH_RELEVANCE_S = 600.0
LOOP_RESTARTS = 2
LOOP_RUN_S_MAX = 60.0
"""An exit with status 0 after a longer run is probably intentional."""
FINAL_OUTPUT_WINDOW_S = 5.0
REPEATS_MIN = 3
RECENT_S = 60.0
AFTERWORDS_MAX = 6
"""The number of other messages that may follow the error with which a program exits."""
SHORTAGES = (RootCause.DISK_FULL, RootCause.OUT_OF_MEMORY, RootCause.OPEN_FILES_LIMIT, RootCause.READ_ONLY_PATH)
PROBE_SOURCE = "its probe returned"
NODE_SOURCE = "its node reports"

_HARMLESS = re.compile(r"(?i)\b(ignor(ed|ing)|continuing|skipping|falling back|using (the )?defaults?|optional)\b")
DISCONNECT = re.compile(r"ConnectionResetError|BrokenPipeError|Exception occurred during processing of request")
"""Matches the start of a server's lines about a client that hung up, as TCP probes do."""
_MINOR = re.compile(r"(?i)\b(warn|warning|info|notice|debug)\b")
_SUCCESS = re.compile(r"(?i)(?<!not )\b((re)?connected|connection established|listening on|ready to accept)\b")


class TaskSymptom(IntEnum):
    """The way in which a task misbehaves. Higher values are worse."""

    NONE = 0
    UNREADY = 1
    CRASHES = 2
    NOT_STARTED = 3


class DiagnosticClue(Struct, frozen=True):
    """A line of output or a status message that points to a root cause."""

    cause: RootCause
    text: str
    source: str
    """Where the text came from, phrased as the start of a sentence."""
    weight: int = EvidenceStrength.LOGGED
    is_dominant: bool = True
    """Whether it is a failing task's last error, or such lines make up most of a ready task's output."""
    at: float = 0.0

    def __str__(self) -> str:
        return f"{self.source}: {quote(self.text)}"


class _ClassifiedLine(NamedTuple):
    line: OutputLine
    cause: RootCause | None
    """The cause that the line claims, if any."""

    @property
    def reports_success(self) -> bool:
        """Whether the program says that it has connected or is listening."""
        return self.cause is None and _SUCCESS.search(self.line.text) is not None


class TaskUnderDiagnosis(Struct, frozen=True, dict=True):
    """A task under diagnosis, with its symptom and the run that shows it."""

    facts: DiagnosisFacts
    service: ServiceFacts
    task: TaskFacts
    symptom: TaskSymptom
    run: TaskSnapshot

    @property
    def host(self) -> HostFacts:
        """The diagnostic data on the node that runs the task."""
        return self.facts.hosts.get(self.task.node) or HostFacts(name=self.task.node)

    @property
    def revision(self) -> RevisionFacts | None:
        """The diagnostic data on the service revision that the task runs, if known."""
        for revision in self.service.revisions:
            if revision.revision == self.task.revision:
                return revision
        return None

    @property
    def is_failing(self) -> bool:
        """Whether the task is unready, crashing or unable to start."""
        return self.symptom >= TaskSymptom.UNREADY

    @property
    def malfunctions(self) -> bool:
        """Whether the task is ready, but its requests fail or it keeps logging an error."""
        return bool(self.failed_requests or self.repeated_error)

    @cached_property
    def recent_lines(self) -> Sequence[OutputLine]:
        """The output that describes the task's condition. For a ready task, that excludes its startup."""
        if self.symptom is not TaskSymptom.NONE or self.task.status is None:
            return self.run.lines
        since = max(self.run.at - RECENT_WORK_S, self.task.status.changed_at)
        return [line for line in self.run.lines if line.at >= since and not DISCONNECT.match(line.text)]

    @cached_property
    def healthy_output(self) -> frozenset[str] | None:
        """The normalized output of the last healthy revision's tasks, or None if there is no record of it."""
        healthy_number = self.revision.healthy_before if self.revision else None
        healthy_revisions = {known.revision for known in self.service.revisions if known.number == healthy_number}
        healthy_revisions.discard(self.task.revision)

        texts = list(self.service.healthy_lines)
        for task in self.service.tasks:
            if task.revision not in healthy_revisions:
                continue
            for run in (task.now, *task.crashes[:1]):
                if run and run.was_ready:
                    texts += [line.text for line in run.lines]
        return frozenset(map(normalize_line, texts)) or None

    @cached_property
    def errors(self) -> list[LineGroup]:
        """The errors in the task's recent output: new ones, then stack traces, then frequent ones, then the latest."""
        errors = (group for group in group_lines(self.recent_lines, self.healthy_output) if group.is_error)
        return sorted(errors, key=lambda error: (not error.is_new, not error.has_trace, -len(error.times)))

    @cached_property
    def failed_requests(self) -> str:
        """A description of a ready task's failing requests, or an empty string."""
        if self.symptom is not TaskSymptom.NONE:
            return ""
        logged = count_logged_requests(self.recent_lines, self.run.at)
        in_log = requests.describe_outcomes(logged, "in its log") if requests.is_failing(logged) else ""
        return requests.describe_traffic_failures(self.facts, self.service) or in_log

    @cached_property
    def repeated_error(self) -> LineGroup | None:
        """A stack trace that a ready task repeats, or an error that no rule knows and that fills its output."""
        if self.symptom is not TaskSymptom.NONE or not self.errors:
            return None
        lines = self.recent_lines
        claim_by_text = {line.text: cause for line, cause in self._since_last_success}
        message_count = sum(not line.text[:1].isspace() for line in lines)
        is_flooded = len(lines) == LINES_MAX and 2 * message_count < LINES_MAX  # only one or two long traces fit

        for error in self.errors:
            if error.text not in claim_by_text or _HARMLESS.search(error.text):
                continue
            if error.has_trace and (len(error.times) >= REPEATS_MIN or is_flooded):
                return error
            fills_output = len(error.times) >= max(REPEATS_MIN, message_count / 3)
            if fills_output and claim_by_text[error.text] is None:
                return error
        return None

    @cached_property
    def _since_last_success(self) -> list[_ClassifiedLine]:
        classified = _classify_output(self.recent_lines)
        start = 0
        for index, entry in enumerate(classified):
            if entry.reports_success:
                start = index + 1
        return classified[start:]

    @property
    def run_duration_s(self) -> float:
        """The duration of the examined run, in seconds."""
        return _ran_s(self.run)

    @property
    def termination_cause(self) -> TerminationCause | None:
        """The cause of the run's end, or None if it is still running."""
        return self.run.end.by if self.run.end else None

    @property
    def reason(self) -> str:
        """The node's message about the run's end or the task's status."""
        if self.run.end is not None:
            return self.run.end.reason
        return self.task.status.message if self.task.status else ""

    @property
    def logs_command(self) -> str:
        """The CLI command that shows more details about this task's failure."""
        if self.symptom is TaskSymptom.NOT_STARTED:
            return f"swarmlet service inspect {self.service.id}"
        return f"swarmlet {'task crashes' if self.run.end else 'logs'} {self.task.id}"

    @property
    def failed_probe(self) -> ProbeResult | None:
        """The last failed probe result, if the task is unready or was killed by its health check."""
        if self.symptom is not TaskSymptom.UNREADY and self.termination_cause is not TerminationCause.HEALTH_CHECK:
            return None
        for probe in reversed(self.run.probes):
            if probe.verdict == "failed":
                return probe
        return None

    @cached_property
    def clues(self) -> dict[RootCause, DiagnosticClue]:
        """For each possible root cause, the log line or status message that points to it most strongly."""
        if self.is_failing:
            candidates = [*self._final_output_clues(), *self._probe_and_node_clues()]
        else:
            candidates = list(self._ready_clues())
        # The strongest clue for a cause comes last, and so replaces the others.
        candidates.sort(key=lambda clue: clue.weight)
        return {clue.cause: clue for clue in candidates}

    def _final_output_clues(self) -> Iterator[DiagnosticClue]:
        """Yield the last claim of each cause, reading the output backwards."""
        lines = self.run.lines
        classified = _classify_output(lines)
        reported_causes: set[RootCause] = set()
        for distance, entry in enumerate(reversed(classified)):
            line, cause = entry
            # The program kept working after the lines above this one, so they do not explain its exit.
            if entry.reports_success and self.run.end is not None and not self.failed_probe:
                return
            if not cause or cause in reported_causes:
                continue

            is_stale = distance >= REPEATS_MIN and lines[-1].at - line.at > FINAL_OUTPUT_WINDOW_S
            is_minor = _MINOR.search(line.text[:60]) is not None
            is_passing_warning = is_minor and distance > 0 and not self.failed_probe
            if is_stale or is_passing_warning:
                continue

            reported_causes.add(cause)
            is_last_error = not is_minor and _is_last_error(cause, classified[len(lines) - distance :])
            weight = EvidenceStrength.LOGGED - min(distance, 10) - 10 * is_minor
            yield DiagnosticClue(cause, line.text, "it printed", weight, is_last_error, line.at)

    def _probe_and_node_clues(self) -> Iterator[DiagnosticClue]:
        if (probe := self.failed_probe) is not None:
            lines = [probe.message, *probe.output.splitlines()[-10:]]
            for text, cause in zip(lines, classify_log_lines(lines), strict=True):
                if cause is not None:
                    yield DiagnosticClue(cause, text, PROBE_SOURCE, EvidenceStrength.LOGGED - 15)
        elif self.termination_cause not in (None, TerminationCause.HEALTH_CHECK):
            cause = classify_log_lines([self.reason])[0]
            if cause:
                yield DiagnosticClue(cause, self.reason, NODE_SOURCE, EvidenceStrength.CONFIRMED)

    def _ready_clues(self) -> Iterator[DiagnosticClue]:
        classified = self._since_last_success
        main_error = self.repeated_error
        lines_by_cause: dict[RootCause, list[OutputLine]] = {}
        for line, cause in classified:
            if cause is not None:
                lines_by_cause.setdefault(cause, []).append(line)

        for cause in sorted(lines_by_cause):
            lines = lines_by_cause[cause]
            first = lines[0]
            last = lines[-1]

            # Healthy programs print errors too, so an error must be frequent and must not have stopped.
            age_s = self.run.at - last.at
            mean_pause_s = (last.at - first.at) / max(len(lines) - 1, 1)
            recent_count = sum(self.run.at - line.at <= RECENT_S for line in lines)
            still_repeats = recent_count >= REPEATS_MIN and age_s <= 2 * mean_pause_s + 2

            # An occasional known error does not explain a frequent unknown one.
            is_frequent_enough = main_error is None or 2 * len(lines) >= len(main_error.times)
            is_minor = _MINOR.search(last.text[:60]) is not None
            explains_malfunction = self.malfunctions and not is_minor and is_frequent_enough

            # A server may log a shortage once and then refuse all clients.
            is_recent_shortage = cause in SHORTAGES and age_s <= RECENT_S

            if still_repeats or explains_malfunction or is_recent_shortage:
                count_since_first = sum(entry.line.at >= first.at for entry in classified)
                fills_output = 2 * len(lines) + 1 >= count_since_first
                is_dominant = explains_malfunction or (still_repeats and fills_output and not is_minor)
                yield DiagnosticClue(cause, last.text, "it printed", EvidenceStrength.LOGGED - 10, is_dominant, last.at)


def _is_last_error(cause: RootCause, following: Sequence[_ClassifiedLine]) -> bool:
    """Return whether only a few other messages follow a claim, and none of them is an error."""
    other_lines = [entry.line for entry in following if entry.cause is not cause]
    afterwords = []
    for group in group_lines(other_lines):
        is_detail = group.text[0].isspace()
        if not is_detail and not GIVING_UP.search(group.text):
            afterwords.append(group)
    return len(afterwords) <= AFTERWORDS_MAX and all(group.severity < 2 for group in afterwords)


def build_task_case(facts: DiagnosisFacts, service: ServiceFacts, task: TaskFacts) -> TaskUnderDiagnosis | None:
    """Determine a task's symptom and the run that shows it. Return None if there is nothing to examine."""
    if task.is_desired and task.is_ready and task.now and len(failed_runs(task)) == 1:
        live = TaskUnderDiagnosis(facts, service, task, TaskSymptom.NONE, task.now)
        if live.malfunctions:  # the present failure matters more than a single earlier exit
            return live
    symptom_and_run = _examine_running(task, facts.at) if task.is_desired else _examine_stopped(task)
    return TaskUnderDiagnosis(facts, service, task, *symptom_and_run) if symptom_and_run else None


def _symptom_of(end: TaskTermination) -> TaskSymptom:
    return TaskSymptom.NOT_STARTED if end.by is TerminationCause.NOT_STARTED else TaskSymptom.CRASHES


def failed_runs(task: TaskFacts) -> list[TaskSnapshot]:
    """Return a task's failed runs, newest first."""
    is_looping = task.status is not None and task.status.restarts >= LOOP_RESTARTS
    runs = []
    for run in task.crashes:
        if run.end is None or run.end.by in (TerminationCause.STOP, TerminationCause.LEASE):
            continue
        # In a restart loop, a quick exit counts even with status 0.
        if run.end.is_failure or (is_looping and _ran_s(run) < LOOP_RUN_S_MAX):
            runs.append(run)
    return runs


def _examine_running(task: TaskFacts, at: float) -> tuple[TaskSymptom, TaskSnapshot] | None:
    status = task.status
    now = task.now or TaskSnapshot(at=at)
    if status is None:
        return None
    if status.phase is Phase.EXITED and status.exit_code == 0:
        # A success, unless it is a server: one that goes into the background exits like this.
        end = TaskTermination(by=TerminationCause.EXIT, exit_code=0)
        return (TaskSymptom.CRASHES, now.model_copy(update={"end": end})) if task.template.probed_port else None
    if status.is_awaiting_container and status.message and not status.is_blocked:
        end = TaskTermination(
            by=TerminationCause.NOT_STARTED, reason=status.message, is_image_unavailable=status.is_image_unavailable
        )
        return TaskSymptom.NOT_STARTED, now.model_copy(update={"end": end})

    failed = failed_runs(task)
    if failed and failed[0].end and not _has_outlived(task, now, failed):
        return _symptom_of(failed[0].end), _best_documented_run(failed)
    if status.phase in (Phase.BACKOFF, Phase.EXITED) and status.exit_code != 0:
        end = TaskTermination(by=TerminationCause.UNKNOWN, exit_code=status.exit_code, reason=status.message)
        return TaskSymptom.CRASHES, now.model_copy(update={"end": end})

    if status.ready:
        return (TaskSymptom.NONE, now) if task.now else None
    waited_s = _ran_s(now) if task.now else at - status.changed_at
    is_late = waited_s >= USUAL_START_S or now.was_ready or status.health is Health.UNHEALTHY
    return (TaskSymptom.UNREADY, now) if status.phase is Phase.RUNNING and is_late else None


def _best_documented_run(failed: Sequence[TaskSnapshot]) -> TaskSnapshot:
    """Return the latest run, or a similar one with a fuller record: a busy node may miss the OOM kill or the log."""
    latest = failed[0]
    similar_runs = [run for run in failed if run.end and latest.end and run.end.exit_code == latest.end.exit_code]
    if "oom_kill" not in latest.gauges.memory_events:
        for run in similar_runs:
            if run.end and run.end.by is TerminationCause.OUT_OF_MEMORY:
                latest = run
                break

    if latest.missing and not latest.lines:
        for run in similar_runs:
            if run.lines and run.end == latest.end:
                return run
    return latest


def _has_outlived(task: TaskFacts, now: TaskSnapshot, failed: Sequence[TaskSnapshot]) -> bool:
    if task.status is None or task.status.phase is not Phase.RUNNING:
        return False
    latest = failed[:2]
    if task.is_ready and not any(run.was_ready for run in latest):
        return True
    enough_s = 2 * max(map(_ran_s, latest)) + 2
    is_rare = len(failed) == 1 or enough_s > 86_400
    return _ran_s(now) > (min(enough_s, SINGLE_CRASH_RELEVANCE_S) if is_rare else enough_s)


def _examine_stopped(task: TaskFacts) -> tuple[TaskSymptom, TaskSnapshot] | None:
    if task.is_of_failed_attempt and (failed := failed_runs(task)) and failed[0].end:
        return _symptom_of(failed[0].end), _best_documented_run(failed)
    last = task.crashes[0] if task.is_of_failed_attempt and task.crashes else None
    is_stopped_unready = last and last.end and last.end.by is TerminationCause.STOP and not last.was_ready
    return (TaskSymptom.UNREADY, last) if last and is_stopped_unready else None


def _ran_s(run: TaskSnapshot) -> float:
    return 0.0 if run.started_at is None else run.at - run.started_at


def _classify_output(lines: Sequence[OutputLine]) -> list[_ClassifiedLine]:
    claims = classify_log_lines([line.text for line in lines])
    classified = []
    for line, claim in zip(lines, claims, strict=True):
        cause = claim if claim and not _HARMLESS.search(line.text) else None
        classified.append(_ClassifiedLine(line, cause))
    return classified
