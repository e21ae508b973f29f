"""What a diagnosis answers. docs/guides/diagnose.md lists the causes."""

from typing import Any

from swarmlet.api.schema import Schema


class CauseView(Schema):
    subject: str
    """The service or node in which the cause lies."""
    cause: str
    """A word for programs, like `out-of-memory`; `unknown` where no rule explains the failure."""
    verdict: str
    """One line for people."""
    confidence: str
    """`high`, `medium` or `low`."""
    since: float | None = None
    evidence: list[str]
    chain: list[str]
    """From the cause to its last effect; empty where no other service suffers."""
    affects: list[str]
    advice: str
    command: str


class DiagnosisView(Schema):
    findings: list[CauseView]
    """The gravest first; empty where all is well."""
    remarks: list[str]
    """No faults, but reasons for slowness: limits that tasks are held at, and busy nodes."""
    missing: list[str]
    """What could not be examined, and why."""


class DiagnosisBundle(DiagnosisView):
    version: str
    """Of swarmlet. The form of `facts` may change with it."""
    facts: dict[str, Any]
