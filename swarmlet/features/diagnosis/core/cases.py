"""Examines one task: its symptom, the run that shows it, and the clues in that run's output.

- A task has recovered once it is ready and has clearly outlived its failed runs. Programs often crash until their
  database is up, and are healthy afterwards.
- A *clue* is a line that claims a known cause. It is only a reason for a rule to look for a measurement.
- Lines closer to the end of the output weigh more. A line after which the program kept working does not count.
- Healthy programs print errors too. While a ready task's requests fail, only the messages that lead the `ranking` are
  clues. While it is seen to work, none is. Otherwise an error must still be repeating.
- A recent resource shortage is always a clue: a server may log it once and then refuse all clients.
- Ages are differences between one node's timestamps, so clock skew does not affect them.
"""

import re
from collections.abc import Iterator, Sequence
from enum import IntEnum
from functools import cached_property
from typing import NamedTuple

from msgspec import Struct

from swarmlet.features.diagnosis.core import requests, traffic
from swarmlet.features.diagnosis.core.facts import DiagnosisFacts, HostFacts, RevisionFacts, ServiceFacts, TaskFacts
from swarmlet.features.diagnosis.core.hypotheses import EvidenceStrength, RootCause
from swarmlet.features.diagnosis.core.output import (
    CLIENT_DISCONNECT,
    EXIT_ANNOUNCEMENT,
    PROGRESS_LINES_MIN,
    SEVERITY_ERROR,
    LineGroup,
    group_lines,
    normalize_line,
    quote,
    shows_progress,
)
from swarmlet.features.diagnosis.core.phrases import classify_log_lines
from swarmlet.features.diagnosis.core.ranking import Failure, FailureRecord, RankedMessage, rank_messages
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
"""A task that crashes only rarely counts as recovered once it has run this long."""
LOOP_RESTARTS = 2
"""A task with this many restarts is in a restart loop."""
LOOP_RUN_S_MAX = 60.0
"""An exit with status 0 after a longer run is probably intentional."""
FINAL_OUTPUT_WINDOW_S = 5.0
"""Lines printed this shortly before a failing task's last line belong to its final output."""
FINAL_OUTPUT_LINES = 3
"""This many last lines of a failing task belong to its final output, whenever they were printed."""
REPEATS_MIN = 3
"""How often an error must occur to count as repeated."""
RECENT_ERROR_WINDOW_S = 60.0
ORDINARY_LINES_MIN = 2
ROUTINE_PAUSES = 1.5
"""An error has been there from the start if it first came within this many of its usual pauses."""
LAST_WORDS_S = 3.0
"""A run's failure is taken to begin this long before its exit."""
LEADING_MARGIN = 2.0
"""Messages whose relevance is within this margin of the best message's are equally good evidence."""
LEADING_MESSAGES_MAX = 3
LEVEL_PREFIX_CHARS = 60
"""A line's log level is searched for in this many leading characters."""
PROBE_LINES_MAX = 10
DAY_S = 86_400
# These penalties are subtracted from `EvidenceStrength.LOGGED` to get the weight of a clue.
DISTANCE_PENALTY_MAX = 10
"""A failing task's line loses one point for each line that follows it, up to this limit."""
MINOR_LEVEL_PENALTY = 10
PROBE_OUTPUT_PENALTY = 15
READY_TASK_WEIGHT = EvidenceStrength.LOGGED - 10
MESSAGES_AFTER_ERROR_MAX = 6
"""The number of other messages that may follow the error with which a program exits."""
RESOURCE_SHORTAGES = (
    RootCause.DISK_FULL,
    RootCause.OUT_OF_MEMORY,
    RootCause.OPEN_FILES_LIMIT,
    RootCause.READ_ONLY_PATH,
)
PROBE_SOURCE = "its probe returned"
"""This and the next two are values of `DiagnosticClue.source`."""
CALLER_SOURCE = "its caller got the error"
NODE_SOURCE = "its node reports"

_HARMLESS = re.compile(r"(?i)\b(ignor(ed|ing)|continuing|skipping|falling back|using (the )?defaults?|optional)\b")
"""Matches a line in which the program says that it carries on despite an error."""
_MINOR_LOG_LEVEL = re.compile(r"(?i)\b(warn|warning|info|notice|debug)\b")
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
    """The strength of the clue, on the scale of `EvidenceStrength`."""
    is_dominant: bool = True
    """True for a failing task's last error, and for an error that dominates a ready task's output."""
    at: float = 0.0

    def __str__(self) -> str:
        return f"{self.source}: {quote(self.text)}"


class CallerReport(NamedTuple):
    """The failures of a caller, in whose light a dependency is examined."""

    failure_record: FailureRecord
    error: str = ""
    """An error that the caller has received from the dependency, if any."""


class _ClassifiedLine(NamedTuple):
    """A log line with the root cause that it suggests."""

    line: OutputLine
    cause: RootCause | None
    """The root cause that the line's wording suggests, if any."""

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
    """The examined run of the task's container: a crash record, or a snapshot of the running container."""
    caller_report: CallerReport | None = None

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
        """The lines to examine: all lines of a failing task, or the recent lines since a healthy task became ready."""
        if self.symptom is not TaskSymptom.NONE or self.task.status is None:
            return self.run.lines
        since = max(self.run.at - RECENT_WORK_S, self.task.status.changed_at)
        return [line for line in self.run.lines if line.at >= since and not CLIENT_DISCONNECT.match(line.text)]

    @cached_property
    def healthy_output(self) -> frozenset[str] | None:
        """The normalized output of the last healthy revision's tasks, or None if there is no record of it."""
        healthy_revision_number = self.revision.healthy_before if self.revision else None
        # A task names its revision by the hash of the spec, so translate the revision's number into that hash.
        healthy_spec_hashes = {
            revision.revision for revision in self.service.revisions if revision.number == healthy_revision_number
        }
        healthy_spec_hashes.discard(self.task.revision)  # the same spec may be deployed again, and is no baseline then

        healthy_lines = list(self.service.healthy_lines)
        for task in self.service.tasks:
            if task.revision not in healthy_spec_hashes:
                continue
            # Use the snapshots of the task's current run (`now`) and of its latest ended run, if they became ready.
            for run in (task.now, *task.crashes[:1]):
                if run and run.was_ready:
                    healthy_lines += [line.text for line in run.lines]
        return frozenset(map(normalize_line, healthy_lines)) or None

    @cached_property
    def errors(self) -> list[LineGroup]:
        """The recent errors, ranked: new since the last healthy revision, then with a stack trace, then frequent."""
        errors = (group for group in group_lines(self.recent_lines, self.healthy_output) if group.is_error)
        return sorted(errors, key=lambda error: (not error.is_new, not error.has_trace, -len(error.times)))

    @cached_property
    def failed_requests(self) -> str:
        """A description of the failing requests of a ready task's service, or an empty string."""
        return "" if self.is_failing else traffic.describe_failures(self.facts, self.service)

    @cached_property
    def serves_requests(self) -> bool:
        """Whether the task is ready, and requests to its service are known to succeed."""
        return not self.is_failing and bool(traffic.describe_successes(self.facts, self.service))

    @cached_property
    def is_working(self) -> bool:
        """Whether a ready task is seen to do its work, so that its errors are noise."""
        if self.is_failing or self.failed_requests:
            return False
        if self.serves_requests or traffic.has_only_working_callers(self.facts, self.service):
            return True
        # Without requests, the evidence is that the program keeps completing work after its errors began.
        error_start = min((error.times[0] for error in self.errors), default=0)
        # Long stack traces push that evidence out of the snapshot, so the archived lines count too. If an error has
        # occurred only twice, there was time for just one report between them.
        repeat_count = max((len(error.times) for error in self.errors), default=REPEATS_MIN)
        reports_min = PROGRESS_LINES_MIN if repeat_count >= REPEATS_MIN else 1
        return shows_progress(self.ranked_lines, max(error_start, self.run.at - RECENT_ERROR_WINDOW_S), reports_min)

    @cached_property
    def ranked_lines(self) -> Sequence[OutputLine]:
        """The lines to rank: those of a failing task's run, or those of a ready task's whole service."""
        return self.run.lines if self.is_failing else traffic.collect_lines(self.service, self.run.started_at or 0)

    @cached_property
    def failure_record(self) -> FailureRecord:
        """The times of exits, failed probes, failed requests or a repeated error. For a dependency, its caller's."""
        if self.caller_report:
            return self.caller_report.failure_record
        clock_ahead_s = self.host.clock_ahead_s
        if self.is_failing:
            failures = []
            for start, end, total in _list_task_failures(self):
                failures.append(Failure(start - clock_ahead_s, end - clock_ahead_s, total))
            return FailureRecord(tuple(sorted(failures)))
        if self.failed_requests or not self.repeated_error:
            return traffic.record_failed_requests(self.facts, self.service, self.ranked_lines, clock_ahead_s)
        # The error may have begun before the lines that the task's snapshot has.
        times = [at - clock_ahead_s for at in self.repeated_error.times[-traffic.FAILURES_MAX :]]
        return FailureRecord(tuple(Failure(at, at) for at in times), known_since=times[0])

    @cached_property
    def ranked_messages(self) -> list[RankedMessage]:
        """The notable messages, the most relevant to the failures first."""
        # A status that changed long after the start may have been ready before.
        ready_at = 0.0
        if (self.failed_requests or self.caller_report) and not self.is_failing:
            ready_at = requests.find_first_ready_time(self.facts, self.service) + self.host.clock_ahead_s
            ready_at = min(ready_at, (self.run.started_at or 0) + USUAL_START_S)
        return rank_messages(
            self.ranked_lines, self.failure_record, self.healthy_output, self.host.clock_ahead_s, ready_at
        )

    @cached_property
    def leading_messages(self) -> list[RankedMessage]:
        """The few best messages that are recent, and neither background nor mere records of requests."""
        messages = []
        for message in self.ranked_messages:
            is_recent = self.is_failing or self.run.at - max(message.group.times) <= RECENT_WORK_S
            is_access_line = message.group.is_request and not message.group.is_error
            if is_recent and not message.is_background and not is_access_line:
                messages.append(message)
        close_messages = [
            message for message in messages if message.relevance >= messages[0].relevance - LEADING_MARGIN
        ]
        return close_messages[:LEADING_MESSAGES_MAX]

    @cached_property
    def repeated_error(self) -> LineGroup | None:
        """The error that a ready task keeps logging: a repeated stack trace, or a frequent unrecognized error."""
        if self.symptom is not TaskSymptom.NONE or not self.errors or self.is_working:
            return None
        lines = self.recent_lines
        cause_by_text = {line.text: cause for line, cause in self._lines_since_last_success}
        message_count = sum(not line.text[:1].isspace() for line in lines)  # indented lines continue a message
        # A snapshot holds at most `LINES_MAX` lines. If most of them are indented stack frames, only one or two long
        # traces fit into it, so a trace cannot be seen to repeat.
        is_full_of_traces = len(lines) == LINES_MAX and 2 * message_count < LINES_MAX

        for error in self.errors:
            # Ignore an error that was followed by a successful connection, or that the program calls harmless.
            was_followed_by_success = error.text not in cause_by_text
            if (
                was_followed_by_success
                or _HARMLESS.search(error.text)
                or self._is_routine(error.times, has_trace=error.has_trace)
            ):
                continue
            if error.has_trace and (len(error.times) >= REPEATS_MIN or is_full_of_traces):
                return error
            # An error without a trace must make up a third of all messages. Recognized errors are left to `clues`.
            fills_output = len(error.times) >= max(REPEATS_MIN, message_count / 3)
            if fills_output and cause_by_text[error.text] is None:
                return error
        return None

    def _is_routine(self, times: Sequence[float], *, has_trace: bool = False) -> bool:
        """Return whether an error that is printed at `times` seems to be part of the program's normal operation."""
        if len(times) < REPEATS_MIN:
            return False
        # A stack trace is always suspicious in a worker. Any other error is not, if the worker also keeps printing
        # ordinary lines and its stack serves requests.
        if not self.run.listening_ports:
            ordinary_count = 0
            for group in group_lines([line for line in self.recent_lines if line.at > times[0]]):
                ordinary_count += 0 if group.severity else len(group.times)
            is_active = ordinary_count >= ORDINARY_LINES_MIN
            return is_active and not has_trace and traffic.is_stack_serving(self.facts, self.service.stack)

        # In a server, an error that has been there from the start suggests a timer and not its clients. The start of a
        # long log is not known. Stack traces make any log long, so they get no benefit of that doubt.
        is_start_unknown = len(self.run.lines) == LINES_MAX or self.run_duration_s > RECENT_WORK_S
        if is_start_unknown and has_trace:
            return False
        mean_pause_s = (times[-1] - times[0]) / (len(times) - 1)
        ready_at = self.task.status.changed_at if self.task.status else 0
        output_start = self.recent_lines[0].at if is_start_unknown else max(self.run.started_at or 0, ready_at)
        return times[0] - output_start <= ROUTINE_PAUSES * mean_pause_s

    @cached_property
    def _lines_since_last_success(self) -> list[_ClassifiedLine]:
        """The recent lines after the program last reported that it has connected or is listening."""
        classified = _classify_output(self.recent_lines)
        start = 0
        for index, entry in enumerate(classified):
            if entry.reports_success:
                start = index + 1
        return classified[start:]

    @property
    def run_duration_s(self) -> float:
        """The duration of the examined run, in seconds."""
        return _run_duration_s(self.run)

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
            return f"swarmlet inspect {self.service.id}"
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
        elif self.failed_requests or self.caller_report:
            candidates = [*self._shortage_clues(), *self._leading_message_clues()]
        elif self.is_working:
            candidates = list(self._shortage_clues())
        else:
            candidates = [*self._shortage_clues(), *self._repeating_clues()]
        # The strongest clue for a cause comes last, and so replaces the others.
        candidates.sort(key=lambda clue: clue.weight)
        return {clue.cause: clue for clue in candidates}

    def _final_output_clues(self) -> Iterator[DiagnosticClue]:
        """Yield for each root cause the last line of a failing task that suggests that cause."""
        lines = self.run.lines
        classified_lines = _classify_output(lines)
        reported_causes: set[RootCause] = set()
        for distance_from_end, entry in enumerate(reversed(classified_lines)):
            line, cause = entry
            # The program connected or began to listen here, so earlier errors do not explain its exit. They may still
            # explain a failed probe.
            if entry.reports_success and self.run.end is not None and not self.failed_probe:
                return
            if not cause or cause in reported_causes:
                continue
            # A program goes on printing its usual errors. They explain only an exit that no other message precedes.
            later_texts = [later.text for later in lines[len(lines) - distance_from_end :]]
            has_later_news = any(not self.is_usual(text) and not EXIT_ANNOUNCEMENT.search(text) for text in later_texts)
            if self.is_usual(line.text) and (self.failed_probe or has_later_news):
                continue

            # Skip a line that is well before the end of the output. Also skip a warning that the program survived, as
            # later lines show, unless there is a failed probe that the warning could explain.
            is_stale = distance_from_end >= FINAL_OUTPUT_LINES and lines[-1].at - line.at > FINAL_OUTPUT_WINDOW_S
            is_minor = _MINOR_LOG_LEVEL.search(line.text[:LEVEL_PREFIX_CHARS]) is not None
            is_nonfatal_warning = is_minor and distance_from_end > 0 and not self.failed_probe
            if is_stale or is_nonfatal_warning:
                continue

            reported_causes.add(cause)
            following_lines = classified_lines[len(lines) - distance_from_end :]
            is_last_error = not is_minor and _is_last_error(cause, following_lines)
            weight = EvidenceStrength.LOGGED - min(distance_from_end, DISTANCE_PENALTY_MAX)
            if is_minor:
                weight -= MINOR_LEVEL_PENALTY
            yield DiagnosticClue(cause, line.text, "it printed", weight, is_dominant=is_last_error, at=line.at)

    def is_usual(self, text: str) -> bool:
        """Return whether the program also printed a message while nothing failed."""
        return normalize_line(text) in self._background_texts

    @cached_property
    def _background_texts(self) -> set[str]:
        """The normalized messages that were also printed while nothing failed, by this or the last healthy revision."""
        texts = {normalize_line(message.group.text) for message in self.ranked_messages if message.is_background}
        return texts.union(self.healthy_output or ())

    def _probe_and_node_clues(self) -> Iterator[DiagnosticClue]:
        """Yield the clues in a failed probe's output, or else in the node's reason for the end of the run."""
        if (probe := self.failed_probe) is not None:
            lines = [probe.message, *probe.output.splitlines()[-PROBE_LINES_MAX:]]
            for text, cause in zip(lines, classify_log_lines(lines), strict=True):
                if cause is not None:
                    yield DiagnosticClue(cause, text, PROBE_SOURCE, EvidenceStrength.LOGGED - PROBE_OUTPUT_PENALTY)
        elif self.termination_cause not in (None, TerminationCause.HEALTH_CHECK):
            cause = classify_log_lines([self.reason])[0]
            if cause:
                yield DiagnosticClue(cause, self.reason, NODE_SOURCE, EvidenceStrength.CONFIRMED)

    def _shortage_clues(self) -> Iterator[DiagnosticClue]:
        """Yield a ready task's recent reports of a resource shortage."""
        for line, cause in self._lines_since_last_success:
            if cause in RESOURCE_SHORTAGES and self.run.at - line.at <= RECENT_ERROR_WINDOW_S:
                yield DiagnosticClue(cause, line.text, "it printed", READY_TASK_WEIGHT, is_dominant=False, at=line.at)

    def _leading_message_clues(self) -> Iterator[DiagnosticClue]:
        """Yield the recognized errors that best explain failing requests, and the error that a caller has received."""
        if self.caller_report and (cause := classify_log_lines([self.caller_report.error])[0]):
            yield DiagnosticClue(cause, self.caller_report.error, CALLER_SOURCE, READY_TASK_WEIGHT)
        for message in reversed(self.leading_messages):
            text = message.group.text
            (cause,) = classify_log_lines([text])
            if cause and message.matched_failures and not _HARMLESS.search(text):
                yield DiagnosticClue(cause, text, "it printed", READY_TASK_WEIGHT, at=message.group.times[-1])

    def _repeating_clues(self) -> Iterator[DiagnosticClue]:
        """Yield the recognized errors that a ready task keeps printing, when nothing is known about its requests."""
        classified_lines = self._lines_since_last_success
        main_error = self.repeated_error
        lines_by_cause: dict[RootCause, list[OutputLine]] = {}
        for line, cause in classified_lines:
            if cause is not None:
                lines_by_cause.setdefault(cause, []).append(line)

        for cause in sorted(lines_by_cause):
            lines = lines_by_cause[cause]
            first = lines[0]
            last = lines[-1]

            # Healthy programs print errors too, so an error must be frequent and must not have stopped. It counts as
            # stopped once it has been absent for more than twice its usual interval plus 2 seconds.
            age_s = self.run.at - last.at
            mean_pause_s = (last.at - first.at) / max(len(lines) - 1, 1)
            # One failure often prints several lines about its cause, as a chain of exceptions does.
            recent_lines = [line for line in lines if self.run.at - line.at <= RECENT_ERROR_WINDOW_S]
            recent_count = max((len(group.times) for group in group_lines(recent_lines)), default=0)
            still_repeats = recent_count >= REPEATS_MIN and age_s <= 2 * mean_pause_s + 2

            # A recognized error explains the task's malfunction only if it occurs at least half as often as the error
            # that the task keeps repeating.
            is_frequent_enough = main_error is None or 2 * len(lines) >= len(main_error.times)
            is_minor = _MINOR_LOG_LEVEL.search(last.text[:LEVEL_PREFIX_CHARS]) is not None
            explains_malfunction = main_error is not None and not is_minor and is_frequent_enough

            if explains_malfunction or (still_repeats and not self._is_routine([line.at for line in lines])):
                # The error fills the output if it makes up about half of the lines since its first occurrence.
                count_since_first = sum(entry.line.at >= first.at for entry in classified_lines)
                fills_output = 2 * len(lines) + 1 >= count_since_first
                is_dominant = explains_malfunction or (still_repeats and fills_output and not is_minor)
                yield DiagnosticClue(
                    cause, last.text, "it printed", READY_TASK_WEIGHT, is_dominant=is_dominant, at=last.at
                )


def _list_task_failures(case: TaskUnderDiagnosis) -> list[Failure]:
    """Return the periods in which a task's probe failed, or else those before its exits, on its node's clock."""
    if case.failed_probe is None:
        exit_times = {run.at for run in (*failed_runs(case.task), case.run) if run.end}
        return [Failure(at - LAST_WORDS_S, at) for at in exit_times]
    # Equal results are merged, so each entry covers the time since the entry before it.
    failures = []
    start = case.run.started_at or 0
    for probe in case.run.probes:
        if probe.verdict == "failed":
            failures.append(Failure(start, probe.at, probe.count))
        start = probe.at
    return failures


def _is_last_error(cause: RootCause, following_lines: Sequence[_ClassifiedLine]) -> bool:
    """Return whether a line that suggests `cause` is the final error: few messages follow it, and none is an error."""
    other_lines = [entry.line for entry in following_lines if entry.cause is not cause]
    later_messages = []
    for group in group_lines(other_lines):
        # Indented details and announcements such as "exiting" still belong to the error.
        is_detail = group.text[0].isspace()
        if not is_detail and not EXIT_ANNOUNCEMENT.search(group.text):
            later_messages.append(group)
    return len(later_messages) <= MESSAGES_AFTER_ERROR_MAX and all(
        group.severity < SEVERITY_ERROR for group in later_messages
    )


def build_task_case(facts: DiagnosisFacts, service: ServiceFacts, task: TaskFacts) -> TaskUnderDiagnosis | None:
    """Determine a task's symptom and the container run that shows it. Return None if there is nothing to examine."""
    # A ready task that crashed once and now fails its requests is diagnosed by the present failure, not by the crash.
    live_snapshot = task.now
    if task.is_desired and task.is_ready and live_snapshot and len(failed_runs(task)) == 1:
        live_case = TaskUnderDiagnosis(facts, service, task, TaskSymptom.NONE, live_snapshot)
        if live_case.malfunctions:
            return live_case
    symptom_and_run = _examine_desired_task(task, facts.at) if task.is_desired else _examine_stopped_task(task)
    return TaskUnderDiagnosis(facts, service, task, *symptom_and_run) if symptom_and_run else None


def _symptom_of(end: TaskTermination) -> TaskSymptom:
    return TaskSymptom.NOT_STARTED if end.by is TerminationCause.NOT_STARTED else TaskSymptom.CRASHES


def failed_runs(task: TaskFacts) -> list[TaskSnapshot]:
    """Return a task's failed runs, newest first."""
    is_looping = task.status is not None and task.status.restarts >= LOOP_RESTARTS
    runs = []
    for run in task.crashes:
        # A run that the agent stopped on purpose has not failed.
        if run.end is None or run.end.by in (TerminationCause.STOP, TerminationCause.LEASE):
            continue
        # In a restart loop, a quick exit counts even with status 0.
        if run.end.is_failure or (is_looping and _run_duration_s(run) < LOOP_RUN_S_MAX):
            runs.append(run)
    return runs


def _examine_desired_task(task: TaskFacts, diagnosed_at: float) -> tuple[TaskSymptom, TaskSnapshot] | None:
    """Return the symptom of a task that should be running, and the run that shows it. None if there is no evidence."""
    status = task.status
    live_snapshot = task.now  # None if the task's node was not queried or did not respond
    current_run = live_snapshot or TaskSnapshot(at=diagnosed_at)
    if status is None:
        return None
    if status.phase is Phase.EXITED and status.exit_code == 0:
        # Exit status 0 is a success, unless the task should serve a port: a server that daemonizes exits like this.
        end = TaskTermination(by=TerminationCause.EXIT, exit_code=0)
        return (TaskSymptom.CRASHES, current_run.model_copy(update={"end": end})) if task.template.probed_port else None

    # The node could not start the container, and has reported why.
    if (status.is_awaiting_container or status.is_engine_damaged) and status.message and not status.is_blocked:
        end = TaskTermination(
            by=TerminationCause.NOT_STARTED, reason=status.message, is_image_unavailable=status.is_image_unavailable
        )
        return TaskSymptom.NOT_STARTED, current_run.model_copy(update={"end": end})

    # The task crashes. Prefer a crash record, and fall back on the reported status if there is no record.
    failures = failed_runs(task)
    if failures and failures[0].end and not _has_recovered(task, current_run, failures):
        return _symptom_of(failures[0].end), _best_documented_run(failures)
    if status.phase in (Phase.BACKOFF, Phase.EXITED) and status.exit_code != 0:
        end = TaskTermination(by=TerminationCause.UNKNOWN, exit_code=status.exit_code, reason=status.message)
        return TaskSymptom.CRASHES, current_run.model_copy(update={"end": end})

    # The task is ready, or is still not ready after the usual start time.
    if status.ready:
        return (TaskSymptom.NONE, current_run) if live_snapshot else None
    waited_s = _run_duration_s(current_run) if live_snapshot else diagnosed_at - status.changed_at
    is_late = waited_s >= USUAL_START_S or current_run.was_ready or status.health is Health.UNHEALTHY or failures
    return (TaskSymptom.UNREADY, current_run) if status.phase is Phase.RUNNING and is_late else None


def _best_documented_run(failed: Sequence[TaskSnapshot]) -> TaskSnapshot:
    """Return the latest failed run, or an earlier run with the same exit code whose crash record is more complete.

    A busy node may fail to read a run's OOM kill counter or its log.
    """
    latest = failed[0]
    similar_runs = [run for run in failed if run.end and latest.end and run.end.exit_code == latest.end.exit_code]
    # If the OOM kill counter of the latest run is unknown, prefer a run that is known to have run out of memory.
    chosen = latest
    if "oom_kill" not in latest.gauges.memory_events:
        for run in similar_runs:
            if run.end and run.end.by is TerminationCause.OUT_OF_MEMORY:
                chosen = run
                break

    # If the log of the chosen run could not be read, prefer a run that ended in the same way and has a log.
    is_log_unread = chosen.missing and not chosen.lines  # `missing` lists the data that could not be collected
    if is_log_unread:
        for run in similar_runs:
            if run.lines and run.end == chosen.end:
                return run
    return chosen


def _has_recovered(task: TaskFacts, current_run: TaskSnapshot, failures: Sequence[TaskSnapshot]) -> bool:
    """Return whether a task's current run has clearly outlasted its failed runs, which are given newest first."""
    if task.status is None or task.status.phase is not Phase.RUNNING:
        return False
    last_two_failures = failures[:2]
    # The failed runs crashed during startup, and the current run has got past startup.
    if task.is_ready and not any(run.was_ready for run in last_two_failures):
        return True

    # Otherwise the current run must last more than twice as long as the failed runs did, plus a margin of 2 seconds.
    required_uptime_s = 2 * max(map(_run_duration_s, last_two_failures)) + 2
    crashes_rarely = len(failures) == 1 or required_uptime_s > DAY_S
    if crashes_rarely:  # otherwise one crash after weeks of uptime would be reported for weeks
        required_uptime_s = min(required_uptime_s, SINGLE_CRASH_RELEVANCE_S)
    return _run_duration_s(current_run) > required_uptime_s


def _examine_stopped_task(task: TaskFacts) -> tuple[TaskSymptom, TaskSnapshot] | None:
    """Return the symptom and run of a stopped task, if it belongs to a rolled back revision or a failed job run."""
    if task.is_of_failed_attempt and (failed := failed_runs(task)) and failed[0].end:
        return _symptom_of(failed[0].end), _best_documented_run(failed)

    # Without a failed run, the task has still failed if it was stopped before it became ready. `task.crashes` also has
    # the records of such stopped runs, newest first.
    if task.is_of_failed_attempt and task.crashes:
        last_run = task.crashes[0]
        was_stopped = last_run.end is not None and last_run.end.by is TerminationCause.STOP
        if was_stopped and not last_run.was_ready:
            return TaskSymptom.UNREADY, last_run
    return None


def _run_duration_s(run: TaskSnapshot) -> float:
    return 0.0 if run.started_at is None else run.at - run.started_at


def _classify_output(lines: Sequence[OutputLine]) -> list[_ClassifiedLine]:
    """Pair each line with the root cause that it suggests. Errors that the program calls harmless get no cause."""
    suggested_causes = classify_log_lines([line.text for line in lines])
    classified = []
    for line, suggested_cause in zip(lines, suggested_causes, strict=True):
        cause = suggested_cause if suggested_cause and not _HARMLESS.search(line.text) else None
        classified.append(_ClassifiedLine(line, cause))
    return classified
