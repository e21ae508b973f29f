"""Fallback diagnosis rules for tasks that are ready but fail at their work."""

from msgspec.structs import replace

from swarmlet.monitoring.diagnosis.cases import TaskUnderDiagnosis, shorten_quote
from swarmlet.monitoring.diagnosis.hypotheses import EvidenceStrength, Hypothesis, RootCause
from swarmlet.monitoring.diagnosis.rules.rule import TaskDiagnosisRule


class ApplicationErrorRule(TaskDiagnosisRule):
    """Diagnosis rule for errors that no other rule knows."""

    cause = RootCause.APPLICATION_ERROR
    advice = "no rule matches this error: read it in the program's output, and check what changed"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if a ready task repeats an error, or logs one while its requests fail."""
        error = case.repeated_error or (next(iter(case.errors), None) if case.failed_requests else None)
        if error is None:
            return None
        summary = "fails requests and logs an error" if case.failed_requests else "is ready, but keeps logging an error"
        score = EvidenceStrength.SYMPTOM + 5 * error.has_trace + 5 * bool(case.failed_requests)
        return replace(self.build_hypothesis(case, score, summary), quote=shorten_quote(error.text))


class FailingRequestsRule(TaskDiagnosisRule):
    """Diagnosis rule for failing requests that nothing explains."""

    cause, summary = RootCause.FAILING_REQUESTS, "fails requests"
    advice = "repeat a request and read the response; check the route's port, and make the program log its errors"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if requests to a ready task's service fail."""
        return self.build_hypothesis(case, EvidenceStrength.NONE + 1, self.summary) if case.failed_requests else None
