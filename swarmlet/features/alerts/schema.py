"""Models for alerts, receivers and silences. Responses never contain a receiver's URL or password."""

from typing import Self

from pydantic import Field, model_validator

from swarmlet.api.schema import ApiModel, RequestModel
from swarmlet.model.alerts import AlertRule, ReceiverAddress, ReceiverKind

SILENCE_S_MAX = 366 * 86_400


class IncidentView(ApiModel):
    """An alert that is open or resolved."""

    id: str
    rule: str
    subject: str
    """A service id, node name, certificate host, or `cluster`."""
    severity: str
    state: str
    """`firing`, `silenced`, `inhibited` (by the alert for its cause), `clearing` (its fault is gone) or `resolved`.

    `quorum-lost` is `pending` for its first seconds, in which it is not sent.
    """
    summary: str
    verdict: str
    """The cause as diagnosed when the summary was last written."""
    command: str
    opened_at: float
    resolved_at: float | None
    deliveries: dict[str, str]
    """The delivery status by receiver: `sent`, or the reason why not."""


class ReceiverRequest(RequestModel):
    """A request to create or replace an alert receiver."""

    address: ReceiverAddress
    only_critical: bool = False
    send_resolved: bool = False
    """Also notify when an alert is resolved. It has no effect on a heartbeat."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.address.kind is ReceiverKind.HEARTBEAT and self.only_critical:
            raise ValueError("a heartbeat gets no notifications, so it cannot select critical alerts")
        return self


class ReceiverView(ApiModel):
    """An alert receiver, without its credentials."""

    name: str
    kind: str
    server: str
    only_critical: bool
    send_resolved: bool

    @property
    def argument(self) -> str:
        """The name that commands take."""
        return self.name


class SilenceRequest(RequestModel):
    """A request to mute matching alerts for a period."""

    subject: str = Field(default="", pattern=r"^[A-Za-z0-9*._:-]*$", max_length=253)
    """An incident's subject or a stack name. Empty matches all."""
    rule: AlertRule | None = None
    duration_s: float = Field(ge=1, le=SILENCE_S_MAX)
    reason: str = Field(default="", max_length=200)


class SilenceView(ApiModel):
    """A silence that mutes matching alerts until it ends."""

    id: str
    subject: str
    rule: str | None
    expires_at: float
    reason: str
    created_by: str
