"""Diagnosis rules for how a task starts and exits. Most describe a symptom, and win only if no cause is known."""

import re

from msgspec.structs import replace

from swarmlet.features.diagnosis.core.calls import LOOPBACK_ADVICE, LOOPBACK_PREFIXES, is_port_reachable
from swarmlet.features.diagnosis.core.cases import (
    PROBE_SOURCE,
    REPEATS_MIN,
    RESOURCE_SHORTAGES,
    TaskSymptom,
    TaskUnderDiagnosis,
    failed_runs,
)
from swarmlet.features.diagnosis.core.hypotheses import EvidenceStrength, Hypothesis, RootCause
from swarmlet.features.diagnosis.core.output import SEVERITY_ERROR, group_lines, quote
from swarmlet.features.diagnosis.core.rules.rule import TaskDiagnosisRule
from swarmlet.model.evidence import TaskSnapshot, TerminationCause
from swarmlet.model.observed import Phase
from swarmlet.model.quantities import format_duration

STARTUP_CRASH_WINDOW_S = 3.0
LAST_LINES_CHECKED = 5
LISTENERS_SHOWN_MAX = 3
SLOW_START_SCORE = EvidenceStrength.SYMPTOM + 5
"""Slightly above a bare symptom, so that a slow start outranks the probe failure that it causes."""
FAULT_SIGNALS = ("SIGSEGV", "SIGBUS", "SIGILL", "SIGFPE", "SIGSYS")
"""Signals that the kernel sends for program faults. SIGABRT is excluded: an aborting program usually logs why."""
FATAL_CAUSES = (*RESOURCE_SHORTAGES, RootCause.PIDS_LIMIT, RootCause.WRONG_ARCHITECTURE)
"""Logged causes that explain a fault signal. PID 1 is immune to its own SIGABRT, so `abort()` ends in SIGSEGV."""
CRASH_CAUSES = (TerminationCause.EXIT, TerminationCause.SIGNAL, TerminationCause.OUT_OF_MEMORY)
"""The ends of a run that swarmlet did not bring about, as it does when a start outlasts the health check."""
_HTTP_NOT_FOUND = re.compile(r"HTTP/\S+ 404")
UNRUNNABLE_EXIT_CODES = (126, 127)
"""A shell's exit codes for a command that is not executable or not found."""
_CONNECTION_REFUSED = re.compile(r"(?i)refused|connect call failed|(can't|couldn't|failed to) connect")


class SignalRule(TaskDiagnosisRule):
    """Diagnosis rule for a task killed by a signal that swarmlet did not send."""

    cause = RootCause.SIGNAL
    advice = "swarmlet did not send it: read the last output, then look for a bug in native code or for a sender"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if a signal killed the task."""
        end = case.run.end
        if end is None or not end.signal or end.by not in (TerminationCause.EXIT, TerminationCause.SIGNAL):
            return None
        # The cgroup's `oom_kill` counter is absent if the node could not read it.
        if end.signal == "SIGKILL" and "oom_kill" not in case.run.gauges.memory_events:
            caveat = "its node could not read whether the OOM killer sent it: check its memory limit first"
            return self.build_hypothesis(case, EvidenceStrength.CIRCUMSTANTIAL, "is killed by SIGKILL", caveat)

        # A signal is the root cause if it came from outside the program, or if it reports a program fault that no
        # logged error explains. Any other signal is only a symptom.
        is_program_fault = end.signal in FAULT_SIGNALS and case.clues.keys().isdisjoint(FATAL_CAUSES)
        score = (
            EvidenceStrength.CONFIRMED
            if is_program_fault or end.by is TerminationCause.SIGNAL
            else EvidenceStrength.SYMPTOM
        )
        return self.build_hypothesis(case, score, f"is killed by {end.signal}")


class ExitZeroLoopRule(TaskDiagnosisRule):
    """Diagnosis rule for a task that keeps exiting successfully and being restarted, or a server that has exited."""

    cause = RootCause.EXIT_ZERO_LOOP
    command = "swarmlet inspect {service}"
    advice = "keep a server in the foreground; for work that runs to completion, remove `restart` or make it a job"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the task exits with status 0 although it should keep running."""
        exits_by_itself = case.symptom is TaskSymptom.CRASHES and case.termination_cause is TerminationCause.EXIT
        exits_with_zero = exits_by_itself and not _has_crashed(case)
        if not exits_with_zero:
            return None
        has_exited_for_good = case.task.status is not None and case.task.status.phase is Phase.EXITED
        outcome = "nothing serves its port" if has_exited_for_good else "is restarted repeatedly"
        score = EvidenceStrength.CIRCUMSTANTIAL + 1  # the lowest score that is reported with medium confidence
        return self.build_hypothesis(case, score, f"exits with status 0, and {outcome}")


class FailingProbeRule(TaskDiagnosisRule):
    """Diagnosis rule for a failing health or readiness probe."""

    cause = RootCause.FAILING_PROBE
    advice = "make the probe's command, port and path match the program"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the task fails its probe, scored higher if the probe is misconfigured."""
        probe = case.failed_probe
        if probe is None and case.termination_cause is not TerminationCause.HEALTH_CHECK:
            return None
        message = quote(probe.message if probe else case.reason)
        output = f"{PROBE_SOURCE}: {quote(probe.output)}" if probe and probe.output.strip() else ""
        template = case.task.template
        if template.has_probe:
            summary = "fails its probe"
            advice = self.advice
        else:
            summary = "fails the check of its port"
            advice = f"make the program listen on port {template.probed_port}, or correct `ports` or the route's port"

        # A misconfigured probe is a root cause. Any other probe failure is only a symptom.
        if misconfiguration := _describe_probe_misconfiguration(case):
            hypothesis = self.build_hypothesis(
                case, EvidenceStrength.LOGGED, f"{summary}, which {misconfiguration}", output
            )
            # A common mistake gets its own advice: the port is right, but the program listens only on loopback.
            probed_addresses = [
                address for address in case.run.listening_ports if address.endswith(f":{template.probed_port}")
            ]
            if probed_addresses and all(address.startswith(LOOPBACK_PREFIXES) for address in probed_addresses):
                advice = LOOPBACK_ADVICE
        else:
            failure = f"its probe failed: {message}"
            advice = f"read the quoted lines; if they show no fault, {advice}"
            hypothesis = self.build_hypothesis(case, EvidenceStrength.SYMPTOM, summary, failure, output)
            if any(message.group.severity for message in case.leading_messages) or case.errors:
                # Leave out the probe's message, so that the finding quotes the program's own error instead.
                message = ""
        return replace(hypothesis, quote=message, advice=advice)


class BetweenCrashesRule(TaskDiagnosisRule):
    """Diagnosis rule for a task that is starting, although runs of its revision have crashed."""

    cause = RootCause.CRASH_AT_START
    advice = "read the evidence, and check what changed"
    command = "swarmlet task crashes {service}"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return the symptom, with the last crash's output. That crash names no cause, since it may be outdated."""
        if not _is_between_crashes(case) or case.run.listening_ports:
            return None
        crash = max(_list_crashes_of_revision(case), key=lambda run: run.at, default=None)
        last_messages = group_lines(crash.lines)[:LAST_LINES_CHECKED] if crash else []
        evidence = [f"before its last crash it printed: {quote(group.text)}" for group in reversed(last_messages)]
        hypothesis = self.build_hypothesis(
            case, EvidenceStrength.SYMPTOM, "has crashed, and is starting again", *evidence
        )
        worst_message = max(last_messages, key=lambda group: group.severity, default=None)
        return replace(hypothesis, quote=quote(worst_message.text) if worst_message else "")


class SlowStartRule(TaskDiagnosisRule):
    """Diagnosis rule for a task that is taking long to start, perhaps longer than its health check allows."""

    cause = RootCause.SLOW_START
    advice = "wait, or check its log for what takes so long"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if the task has never been ready, does not listen yet and logs no error."""
        run = case.run
        template = case.task.template
        is_unhealthy = _is_declared_unhealthy(case)
        last_messages = group_lines(run.lines[-LAST_LINES_CHECKED:])
        ends_with_error = any(group.severity == SEVERITY_ERROR for group in last_messages)
        repeats_warning = any(group.severity and len(group.times) >= REPEATS_MIN for group in last_messages)
        is_overdue = is_unhealthy or case.symptom is TaskSymptom.UNREADY
        if run.was_ready or ends_with_error or repeats_warning or not is_overdue or _is_between_crashes(case):
            return None

        # A program that is still starting refuses the probe's connections, and listens on no port at all.
        probe = case.failed_probe
        if probe:
            is_port_closed = bool(_CONNECTION_REFUSED.search(f"{probe.message}\n{probe.output}"))
        else:
            # No probe has failed, so assume that the probed port, if there is one, is not open yet.
            is_port_closed = bool(template.probed_port)
        has_yet_to_listen = is_port_closed and not run.listening_ports
        port_evidence = "it is not listening yet" if has_yet_to_listen else ""
        period_evidence = f"its start period is {template.start_period_s:g} s"
        summary = f"is still starting after {format_duration(case.run_duration_s)}"
        hypothesis = self.build_hypothesis(case, SLOW_START_SCORE, summary, port_evidence, period_evidence)

        # The health check has not given up yet: report a slow start while the port is closed or the start period lasts.
        if not is_unhealthy:
            is_starting = has_yet_to_listen or case.run_duration_s < template.start_period_s
            has_run = bool(case.run_duration_s)
            return hypothesis if has_run and is_starting else None

        # The health check has given up. That was too early if the program had not even opened its port.
        if not has_yet_to_listen:
            return None
        summary = "is declared unhealthy by its health check before it has started"
        advice = "if its output shows progress, raise `healthcheck.start_period`"
        return replace(hypothesis, cause=RootCause.PROBE_TOO_EARLY, summary=summary, advice=advice)


class UnexplainedFailureRule(TaskDiagnosisRule):
    """Fallback diagnosis rule that describes how a task fails, and names no cause."""

    cause = RootCause.UNKNOWN
    advice = "read the evidence, and check what changed"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return the symptom of a failing task."""
        if not _has_crashed(case):
            if not case.is_failing:
                return None
            hypothesis = self.build_hypothesis(case, EvidenceStrength.NONE, "fails for an unknown reason")
            return replace(hypothesis, quote=quote(case.reason) if case.reason else "")

        hypothesis = self.build_hypothesis(case, EvidenceStrength.SYMPTOM, "crashes on startup")
        is_crash_on_startup = not case.run.was_ready or case.run_duration_s < STARTUP_CRASH_WINDOW_S
        if is_crash_on_startup:
            return replace(hypothesis, cause=RootCause.CRASH_AT_START)
        # A later crash has the same evidence, but another cause and summary.
        summary = f"crashes after it has run for {format_duration(case.run_duration_s)}"
        return replace(hypothesis, cause=RootCause.CRASH_AFTER_RUNNING, summary=summary)


def _has_crashed(case: TaskUnderDiagnosis) -> bool:
    """Return whether the program itself ended the run with a non-zero exit status."""
    return case.run.end is not None and case.run.end.by is TerminationCause.EXIT and case.run.end.exit_code != 0


def _is_between_crashes(case: TaskUnderDiagnosis) -> bool:
    """Return whether a task has yet to become ready after a crash of itself, or of a task that is just like it."""
    if case.symptom is not TaskSymptom.UNREADY or case.run.was_ready or case.run.end is not None:
        return False
    # The status tells of a crash even if its record could not be read.
    last_crash = case.task.status.last_crash if case.task.status else None
    has_reported_crash = last_crash is not None and last_crash.by in CRASH_CAUSES
    return has_reported_crash or bool(_list_crashes_of_revision(case))


def _list_crashes_of_revision(case: TaskUnderDiagnosis) -> list[TaskSnapshot]:
    """Return the crashes of the tasks that run the examined task's revision, and are not ready now."""
    crashes = []
    for task in case.service.tasks:
        if task.revision == case.task.revision and not task.is_ready:
            crashes += [run for run in failed_runs(task) if run.end and run.end.by in CRASH_CAUSES]
    return crashes


def _is_declared_unhealthy(case: TaskUnderDiagnosis) -> bool:
    """Return whether the task's health check has killed the task, or currently marks it as unhealthy."""
    is_unhealthy = case.task.status is not None and case.task.status.health == "unhealthy"
    return case.termination_cause is TerminationCause.HEALTH_CHECK or (
        case.symptom is TaskSymptom.UNREADY and is_unhealthy
    )


def _describe_probe_misconfiguration(case: TaskUnderDiagnosis) -> str:
    """Describe why a probe that has never succeeded cannot succeed. Return "" if no mistake is evident."""
    probe = case.failed_probe
    port = case.task.template.probed_port
    listening = case.run.listening_ports
    if probe is None or case.run.was_ready:
        return ""
    clue = case.clues.get(RootCause.WRONG_COMMAND)
    if probe.exit_code in UNRUNNABLE_EXIT_CODES or (clue and clue.source == PROBE_SOURCE):
        return "needs a program that the image can't run"
    if _HTTP_NOT_FOUND.match(probe.output):
        return "requests a path that the program does not serve"
    if port and listening and not is_port_reachable(listening, port):
        addresses = ", ".join(listening[:LISTENERS_SHOWN_MAX])
        return f"connects to port {port} from outside while the program listens on {addresses}"
    return ""
