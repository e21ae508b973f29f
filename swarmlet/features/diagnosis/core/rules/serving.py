"""Fallback diagnosis rules for tasks that are ready but fail at their work."""

from msgspec.structs import replace

from swarmlet.features.diagnosis.core.calls import CALL_ERRORS, find_called_services, find_failed_lookups
from swarmlet.features.diagnosis.core.cases import RESOURCE_SHORTAGES, TaskUnderDiagnosis
from swarmlet.features.diagnosis.core.hypotheses import EvidenceStrength, Hypothesis, RootCause
from swarmlet.features.diagnosis.core.output import quote
from swarmlet.features.diagnosis.core.ranking import measure_closeness
from swarmlet.features.diagnosis.core.rules.network import describe_lookup
from swarmlet.features.diagnosis.core.rules.rule import TaskDiagnosisRule
from swarmlet.model.databases import identify_image

SERVER_SIDE_ERRORS = (*RESOURCE_SHORTAGES, RootCause.PIDS_LIMIT, RootCause.DEPENDENCY_FULL, RootCause.UPSTREAM_TIMEOUT,
    RootCause.CERTIFICATE_EXPIRED, RootCause.CLOCK_SKEW)  # fmt: skip
"""The logged errors that are the server's own problem. A failed login or a reset connection may be a client's fault."""
EVIDENCE_BONUS = 5
"""Added to the score for a stack trace, and again for failing requests."""


class ApplicationErrorRule(TaskDiagnosisRule):
    """Diagnosis rule for errors whose cause no measurement shows."""

    cause = RootCause.APPLICATION_ERROR
    advice = "read the evidence, and check what changed"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if a ready task repeats an error, or logs one while its requests fail."""
        if case.is_failing:
            return None  # the task is unready, crashing or unable to start, which other rules explain
        if not case.failed_requests:
            return self._examine_output(case)
        if not case.leading_messages or not case.leading_messages[0].group.is_error:
            return None
        error = case.leading_messages[0].group
        score = EvidenceStrength.SYMPTOM + EVIDENCE_BONUS + EVIDENCE_BONUS * error.has_trace
        return replace(self.build_hypothesis(case, score, "fails requests and logs an error"), quote=quote(error.text))

    def _examine_output(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a hypothesis if errors fill the output of a task that is not seen to work."""
        # Connection errors count only for a task that calls other services. Otherwise they are about its clients.
        causes = (*SERVER_SIDE_ERRORS, *CALL_ERRORS) if find_called_services(case) else SERVER_SIDE_ERRORS
        dominant_clues = (clue for clue in case.clues.values() if clue.is_dominant and clue.cause in causes)
        # Ignore the repeated errors of a well-known database image: it logs its clients' mistakes, which those clients
        # may expect and handle. If a client does fail, its failure is followed to the database.
        error = None if identify_image(case.task.template.image) else case.repeated_error
        error_to_quote = error or next(dominant_clues, None)
        if error_to_quote is None:
            return None
        score = EvidenceStrength.SYMPTOM + (EVIDENCE_BONUS if error and error.has_trace else 0)
        hypothesis = self.build_hypothesis(case, score, "is ready, but keeps logging an error")
        return replace(hypothesis, quote=quote(error_to_quote.text))


class FailingRequestsRule(TaskDiagnosisRule):
    """Diagnosis rule for failing requests that no output explains."""

    cause = RootCause.FAILING_REQUESTS
    summary = "fails requests"
    advice = "read the evidence; if it shows no fault, repeat a request, and check the route's port and protocol"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if requests to a ready task's service fail, perhaps for its certificate."""
        if not case.failed_requests:
            return None
        if not (problem := case.service.requests.certificate_problem):
            score = EvidenceStrength.NONE + 1  # outranks only a hypothesis that has no evidence at all
            return replace(self.build_hypothesis(case, score, self.summary), quote=_describe_silent_failure(case))
        summary = "presents a certificate that the ingress rejects"
        fact = f"the ingress reports: {quote(problem)}"
        advice = (
            "in the route's backend_tls, set 'ca' to the certificate's issuer and 'server_name' to one of its names, "
            "or renew the certificate; 'insecure_skip_verify: true' accepts any"
        )
        hypothesis = self.build_hypothesis(case, EvidenceStrength.MEASURED, summary, fact)
        return replace(hypothesis, cause=RootCause.CERTIFICATE_REJECTED, advice=advice)


def _describe_silent_failure(case: TaskUnderDiagnosis) -> str:
    """Describe a lookup that has failed together with a request, if the program itself says nothing."""
    if any(message.matched_failures for message in case.leading_messages):
        return ""
    for lookup in find_failed_lookups(case):
        if measure_closeness(lookup.at - case.host.clock_ahead_s, case.failure_record.failures):
            return describe_lookup(lookup)
    return ""
