"""Models for diagnosis results."""

from typing import Any

from swarmlet.api.schema import ApiModel


class FailureCauseView(ApiModel):
    """One failure, with evidence and advice. Text between « and » is quoted from an application, and is untrusted."""

    subject: str
    """The service or node in which the cause lies."""
    cause: str
    """A machine-readable code such as `out-of-memory`, or `unknown` if no rule explains the failure."""
    verdict: str
    """A one-line, human-readable summary."""
    confidence: str
    """`high`, `medium` or `low`; `none` if no measurement supports a cause, so that `cause` is only the symptom."""
    since: float | None = None
    evidence: list[str]
    chain: list[str]
    """The steps from the cause to its last effect. Empty if no other service is affected."""
    affects: list[str]
    advice: str
    command: str


class DiagnosisView(ApiModel):
    """The result of a diagnosis."""

    summary: str
    """The first finding's verdict. Without a finding: that requests succeed, or else the most notable log line."""
    findings: list[FailureCauseView]
    """The failures, present ones first. If there is none, requests may still fail unobserved."""
    observations: list[str]
    """For each service, the traffic that was and was not observed. Without a finding, also notable output."""
    remarks: list[str]
    """Possible reasons for slowness, such as resource limits and busy nodes, and rare or past errors."""
    missing: list[str]
    """What could not be examined, and why."""


class DiagnosisBundle(DiagnosisView):
    """A diagnosis together with the facts on which it is based."""

    version: str
    """The swarmlet version. The format of `facts` may change between versions."""
    facts: dict[str, Any]
