"""Fallback diagnosis rules for tasks that are ready but fail at their work."""

import re

from msgspec.structs import replace

from swarmlet.features.diagnosis.core.calls import CALL_ERRORS, find_called_services
from swarmlet.features.diagnosis.core.cases import SHORTAGES, TaskUnderDiagnosis
from swarmlet.features.diagnosis.core.hypotheses import EvidenceStrength, Hypothesis, RootCause
from swarmlet.features.diagnosis.core.output import quote
from swarmlet.features.diagnosis.core.rules.rule import TaskDiagnosisRule
from swarmlet.model.databases import identify_image

OWN_ERRORS = (*SHORTAGES, RootCause.PIDS_LIMIT, RootCause.DEPENDENCY_FULL, RootCause.UPSTREAM_TIMEOUT,
    RootCause.CERTIFICATE_EXPIRED, RootCause.CLOCK_SKEW)  # fmt: skip
"""Claims that are not about a client's mistake, unlike a failed login or a connection that a client resets."""
_ALERT = re.compile(r"(?i)[^\"]{0,40}\[(alert|emerg)\]")
"""Matches the two highest syslog levels (RFC 5424), before any text that a client may control."""


class ApplicationErrorRule(TaskDiagnosisRule):
    """Diagnosis rule for errors whose cause no measurement shows."""

    cause = RootCause.APPLICATION_ERROR
    advice = "read the evidence, and check what changed"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if a ready task repeats an error, or logs one while its requests fail."""
        if case.is_failing:
            return None
        causes = (*OWN_ERRORS, *CALL_ERRORS) if find_called_services(case) else OWN_ERRORS
        claims = (clue for clue in case.clues.values() if clue.is_dominant and clue.cause in causes)
        # A database logs its clients' errors, which they may expect. A failing client's finding quotes them.
        repeated = None if identify_image(case.task.template.image) else case.repeated_error
        error = repeated or (next(iter(case.errors), None) if case.failed_requests else None)
        if (shown := error or next(claims, None)) is None:
            return self._examine_alert(case)
        summary = "fails requests and logs an error" if case.failed_requests else "is ready, but keeps logging an error"
        score = EvidenceStrength.SYMPTOM + 5 * bool(error and error.has_trace) + 5 * bool(case.failed_requests)
        return replace(self.build_hypothesis(case, score, summary), quote=quote(shown.text))

    def _examine_alert(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Recognise a server with clients that reports a change of state once, and not for each request."""
        lines = [line.text for line in case.run.lines[-2:]]
        has_clients = case.service.requests.requests or any(port.proxied for port in case.service.ports)
        if not (has_clients and lines and _ALERT.match(lines[-1])):
            return None
        summary, evidence = "is ready, but its last output is an alert", f"it printed: {quote(lines[0])}"
        return replace(self.build_hypothesis(case, EvidenceStrength.SYMPTOM, summary, evidence), quote=quote(lines[-1]))


class FailingRequestsRule(TaskDiagnosisRule):
    """Diagnosis rule for failing requests that no output explains."""

    cause, summary = RootCause.FAILING_REQUESTS, "fails requests"
    advice = "repeat a request and read the response; check the route's port and protocol; make the program log errors"

    def examine(self, case: TaskUnderDiagnosis) -> Hypothesis | None:
        """Return a root-cause hypothesis if requests to a ready task's service fail, perhaps for its certificate."""
        if not case.failed_requests:
            return None
        if not (problem := case.service.requests.certificate_problem):
            return self.build_hypothesis(case, EvidenceStrength.NONE + 1, self.summary)
        summary, fact = "presents a certificate that the ingress rejects", f"the ingress reports: {quote(problem)}"
        advice = (
            "in the route's backend_tls, set 'ca' to the certificate's issuer and 'server_name' to one of its names, "
            "or renew the certificate; 'insecure_skip_verify: true' accepts any"
        )
        found = self.build_hypothesis(case, EvidenceStrength.MEASURED, summary, fact)
        return replace(found, cause=RootCause.CERTIFICATE_REJECTED, advice=advice)
