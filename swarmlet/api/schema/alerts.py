"""Incidents, their receivers, and silences. No answer has a receiver's URL or password."""

from pydantic import Field

from swarmlet.api.schema import Request, Schema
from swarmlet.model.alerts import AlertRule, ReceiverAddress

SILENCE_S_MAX = 366 * 86_400


class IncidentView(Schema):
    id: str
    rule: str
    subject: str
    """A service's id, a node's name, a certificate's host, or `cluster`."""
    severity: str
    state: str
    """`firing`, `silenced` or `resolved`."""
    summary: str
    verdict: str
    """The cause, as it was diagnosed when the incident opened."""
    command: str
    opened_at: float
    resolved_at: float | None
    deliveries: dict[str, str]
    """By receiver: `sent`, or why not."""


class ReceiverRequest(Request):
    address: ReceiverAddress
    only_critical: bool = False
    send_resolved: bool = False


class ReceiverView(Schema):
    name: str
    kind: str
    server: str
    only_critical: bool
    send_resolved: bool


class SilenceRequest(Request):
    subject: str = Field(default="", pattern=r"^[A-Za-z0-9*._:-]*$", max_length=253)
    """An incident's subject, or a stack; empty: all."""
    rule: AlertRule | None = None
    duration_s: float = Field(ge=1, le=SILENCE_S_MAX)
    reason: str = Field(default="", max_length=200)


class SilenceView(Schema):
    id: str
    subject: str
    rule: str | None
    ends_at: float
    reason: str
    created_by: str
