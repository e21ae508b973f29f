"""Fallback diagnosis rules for tasks that are ready but fail at their work."""

import re

from msgspec.structs import replace

from swarmlet.features.diagnosis.core.calls import CALL_ERRORS, find_called_services
from swarmlet.features.diagnosis.core.cases import RESOURCE_SHORTAGES, TaskUnderDiagnosis
from swarmlet.features.diagnosis.core.hypotheses import EvidenceStrength, Hypothesis, RootCause
from swarmlet.features.diagnosis.core.output import quote
from swarmlet.features.diagnosis.core.rules.rule import TaskDiagnosisRule
from swarmlet.model.databases import identify_image

SERVER_SIDE_ERRORS = (*RESOURCE_SHORTAGES, RootCause.PIDS_LIMIT, RootCause.DEPENDENCY_FULL, RootCause.UPSTREAM_TIMEOUT,
    RootCause.CERTIFICATE_EXPIRED, RootCause.CLOCK_SKEW)  # fmt: skip
"""The logged errors that are the server's own problem. A failed login or a reset connection may be a client's fault."""
EVIDENCE_BONUS = 5
"""Added to the score for a stack trace, and again for failing requests."""
_ALERT = re.compile(r"(?i)[^\"]{0,40}\[(alert|emerg)\]")
"""Matches the two highest syslog levels (RFC 5424), before any text that a client may control."""


class ApplicationErrorRule(TaskDiagnosisRule):
    """Diagnosis rule for errors whose cause no measurement shows."""

    cause = RootCause.APPLICATION_ERROR
    advice = "read the evidence, and check what changed"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if a ready task repeats an error, or logs one while its requests fail."""
        if case.is_failing:
            return None  # the task is unready, crashing or unable to start, which other rules explain
        # Connection errors count only for a task that calls other services. Otherwise they are about its clients.
        causes = (*SERVER_SIDE_ERRORS, *CALL_ERRORS) if find_called_services(case) else SERVER_SIDE_ERRORS
        dominant_clues = (clue for clue in case.clues.values() if clue.is_dominant and clue.cause in causes)
        # Ignore the repeated errors of a well-known database image: it logs its clients' mistakes, which those clients
        # may expect and handle. If a client does fail, that client's finding quotes the database's log.
        repeated_error = None if identify_image(case.task.template.image) else case.repeated_error
        # While requests fail, even an error that was logged once counts. `case.errors` has the most telling one first.
        error = repeated_error or (next(iter(case.errors), None) if case.failed_requests else None)
        error_to_quote = error or next(dominant_clues, None)
        if error_to_quote is None:
            return self._examine_alert(case)
        summary = "fails requests and logs an error" if case.failed_requests else "is ready, but keeps logging an error"
        score: int = EvidenceStrength.SYMPTOM
        if error and error.has_trace:
            score += EVIDENCE_BONUS
        if case.failed_requests:
            score += EVIDENCE_BONUS
        return replace(self.build_hypothesis(case, score, summary), quote=quote(error_to_quote.text))

    def _examine_alert(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a hypothesis if a server has clients and its last log line is an alert, even a single one."""
        last_two_lines = [line.text for line in case.run.lines[-2:]]
        request_count = case.service.requests.requests
        has_clients = request_count or any(port.proxied for port in case.service.ports)
        if not (has_clients and last_two_lines and _ALERT.match(last_two_lines[-1])):
            return None
        summary = "is ready, but its last output is an alert"
        evidence = f"it printed: {quote(last_two_lines[0])}"  # the line before the alert, as its context
        return replace(
            self.build_hypothesis(case, EvidenceStrength.SYMPTOM, summary, evidence), quote=quote(last_two_lines[-1])
        )


class FailingRequestsRule(TaskDiagnosisRule):
    """Diagnosis rule for failing requests that no output explains."""

    cause = RootCause.FAILING_REQUESTS
    summary = "fails requests"
    advice = "repeat a request and read the response; check the route's port and protocol; make the program log errors"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if requests to a ready task's service fail, perhaps for its certificate."""
        if not case.failed_requests:
            return None
        if not (problem := case.service.requests.certificate_problem):
            score = EvidenceStrength.NONE + 1  # outranks only a hypothesis that has no evidence at all
            return self.build_hypothesis(case, score, self.summary)
        summary = "presents a certificate that the ingress rejects"
        fact = f"the ingress reports: {quote(problem)}"
        advice = (
            "in the route's backend_tls, set 'ca' to the certificate's issuer and 'server_name' to one of its names, "
            "or renew the certificate; 'insecure_skip_verify: true' accepts any"
        )
        hypothesis = self.build_hypothesis(case, EvidenceStrength.MEASURED, summary, fact)
        return replace(hypothesis, cause=RootCause.CERTIFICATE_REJECTED, advice=advice)
