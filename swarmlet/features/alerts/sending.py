"""Sends one notification to one receiver by webhook or apprise, or calls a heartbeat's URL.

Error messages never quote a URL or a server's response, because they are stored and viewers can read them.
"""

import asyncio
import json
import sys
from base64 import b64encode
from subprocess import DEVNULL, PIPE
from weakref import WeakValueDictionary

from msgspec import Struct
from msgspec.structs import asdict

from swarmlet._util.child_process import start_child
from swarmlet.cluster.pki.vault import SecretUndecryptable, Vault
from swarmlet.errors import SwarmletError
from swarmlet.features.alerts.markup import escape_for_webhook
from swarmlet.model.activity import Activity
from swarmlet.model.alerts import (
    APPRISE_PLAINTEXT_SCHEMES,
    AlertReceiver,
    AlertSeverity,
    Incident,
    ReceiverAddress,
    ReceiverKind,
)
from swarmlet.model.frozen import decode
from swarmlet.model.state import ClusterState
from swarmlet.outbound.errors import RequestFailed
from swarmlet.outbound.guard import open_guard
from swarmlet.outbound.http import fetch
from swarmlet.outbound.rules import OutboundRules

APPRISE_TIMEOUT_S = 25.0
FIRING = "firing"
RESOLVED = "resolved"
TEST = "test"
SUCCEEDED = "succeeded"
FAILED = "failed"
APPRISE_TYPE_BY_LABEL = {
    "critical": "failure",
    "warning": "warning",
    FAILED: "failure",
    RESOLVED: "success",
    SUCCEEDED: "success",
}
"""The notification type of apprise for each label."""
IGNORED_HEARTBEATS = {
    b"OK (not found)": "the server knows no check with this URL",
    b"OK (rate limited)": "the server has ignored the call because of its rate limit",
}
"""healthchecks.io sends these bodies with status 200."""
_APPRISE_LOCKS: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
"""One lock per receiver URL, so that a burst of alerts runs only one apprise process per receiver at a time."""


class NotificationNotDelivered(SwarmletError):
    """The receiver has not confirmed the notification."""


class AlertNotification(Struct, frozen=True):
    """A notification of an incident or a deploy result. Its fields are the webhook's JSON payload."""

    incident: str
    status: str
    cluster: str
    rule: str
    subject: str
    summary: str
    command: str
    opened_at: float
    severity: str = AlertSeverity.WARNING
    verdict: str = ""
    resolved_at: float | None = None

    @classmethod
    def from_incident(cls, incident: Incident, cluster: str, is_resolution: bool) -> "AlertNotification":
        """Build the firing or resolved notification for an incident."""
        common_fields = incident.model_dump(include=set(cls.__struct_fields__))
        return cls(incident.id, RESOLVED if is_resolution else FIRING, cluster, **common_fields)

    @classmethod
    def from_deploy_result(cls, result: Activity, cluster: str) -> "AlertNotification":
        """Build the notification for an entry of the activity feed."""
        status, severity = (FAILED, "warning") if result.is_failure else (SUCCEEDED, "info")
        command = f"swarmlet events {result.stack}"
        return cls(result.id, status, cluster, "deploy", result.stack, result.text, command, result.at, severity)

    @property
    def incident_key(self) -> str:
        """The key that an alert shares with its resolution."""
        return f"{self.incident}-{self.opened_at:.0f}"

    @property
    def id(self) -> str:
        """The idempotency key, which is the same for every attempt."""
        return f"{self.incident_key}-{self.status}"

    @property
    def label(self) -> str:
        """The severity, or the status of a resolution or a deploy."""
        is_outcome = self.status in (RESOLVED, SUCCEEDED, FAILED)
        return self.status if is_outcome else self.severity

    @property
    def title(self) -> str:
        """The subject line: cluster, label, rule and subject."""
        return f"[{self.cluster}] {self.label}: {self.rule} {self.subject}"

    @property
    def body(self) -> str:
        """The message text: summary, likely cause and suggested command."""
        if self.resolved_at is not None:
            return f"This is over. The alert was: {self.summary}"
        if self.status == SUCCEEDED:
            return self.summary
        return "\n".join((self.summary, *([f"Cause: {self.verdict}"] if self.verdict else []), f"Next: {self.command}"))


async def notify_receiver(
    outbound: OutboundRules, vault: Vault, state: ClusterState, receiver: AlertReceiver, notification: AlertNotification
) -> None:
    """Decrypt a receiver's address and send it a notification. Raises `NotificationNotDelivered`."""
    await send_notification(outbound, decrypt_address(vault, state, receiver), notification)


def decrypt_address(vault: Vault, state: ClusterState, receiver: AlertReceiver) -> ReceiverAddress:
    """Return a receiver's address. Raises `NotificationNotDelivered`."""
    try:
        return decode(ReceiverAddress, vault.decrypt(state, receiver.address))
    except SecretUndecryptable as error:
        raise NotificationNotDelivered(f"{error}: set the receiver again") from None


async def send_notification(outbound: OutboundRules, address: ReceiverAddress, notification: AlertNotification) -> None:
    """Send a notification to an address. Raises `NotificationNotDelivered`."""
    match address.kind:
        case ReceiverKind.WEBHOOK:
            payload = {**asdict(notification), "text": escape_for_webhook(f"{notification.title}\n{notification.body}")}
            await _post_webhook(outbound, address, notification.id, payload)
        case ReceiverKind.APPRISE:
            await _run_apprise(outbound, address, notification)
        case ReceiverKind.HEARTBEAT:  # only a test gets here
            await call_heartbeat(outbound, address)


async def call_heartbeat(outbound: OutboundRules, address: ReceiverAddress) -> None:
    """Send a GET, which healthchecks.io and Uptime Kuma both accept. Raises `NotificationNotDelivered`."""
    body = await _request(outbound, address, None, {})
    if problem := IGNORED_HEARTBEATS.get(body.strip()):
        raise NotificationNotDelivered(problem)


async def _run_apprise(outbound: OutboundRules, address: ReceiverAddress, notification: AlertNotification) -> None:
    """Send a notification with the apprise library in a child process. Raises `NotificationNotDelivered`.

    The child can connect only through the guard, a local SOCKS proxy that enforces the rules for outbound connections.
    It prints nothing on success, and the problem on failure.
    """
    target = {"url": address.url, "schemes": address.apprise_schemes, "ca": address.ca}
    title = notification.title
    body = notification.body
    style = APPRISE_TYPE_BY_LABEL[notification.label]
    request = {**target, "title": title, "body": body, "style": style, "incident": notification.incident_key}
    command = (sys.executable, "-P", "-m", f"{__package__}.apprise_child")
    try:
        async with (
            asyncio.timeout(APPRISE_TIMEOUT_S),
            _APPRISE_LOCKS.setdefault(address.url, asyncio.Lock()),
            open_guard(outbound, _choose_protocol(address)) as guard,
            start_child(command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL) as child,
        ):
            request["guard"] = guard.format_url("socks5")
            child.stdin.write(f"{json.dumps(request)}\n".encode())
            problem = (await child.stdout.read()).decode()
            status = await child.wait()
    except OSError as error:
        raise NotificationNotDelivered(_describe_error(error)) from None
    # If the guard's connection failed, its error is more precise than the child's fixed message.
    if problem and guard.failure:
        raise NotificationNotDelivered(str(guard.failure))
    if problem or status:
        raise NotificationNotDelivered(problem or f"apprise ended with status {status}")


def _choose_protocol(address: ReceiverAddress) -> str:
    """Return the protocol that apprise will speak.

    It decides whether the connection goes through the host's HTTP_PROXY, its HTTPS_PROXY or, for mail, no proxy.
    """
    scheme = address.url.partition("://")[0]
    if scheme in ("mailto", "mailtos"):
        return "smtp"
    return "http" if scheme in APPRISE_PLAINTEXT_SCHEMES else "https"


async def _post_webhook(outbound: OutboundRules, address: ReceiverAddress, id_: str, document: object) -> None:
    """POST a JSON document to a webhook."""
    content = json.dumps(document, ensure_ascii=False).encode()
    await _request(outbound, address, content, {"Content-Type": "application/json", "Idempotency-Key": id_})


async def _request(
    outbound: OutboundRules, address: ReceiverAddress, content: bytes | None, headers: dict[str, str]
) -> bytes:
    """Send a request, with basic or bearer authentication if the receiver has a password. Return the reply's body."""
    if address.user:
        headers["Authorization"] = "Basic " + b64encode(f"{address.user}:{address.password}".encode()).decode()
    elif address.password:
        headers["Authorization"] = f"Bearer {address.password}"
    try:
        status, body = await fetch(outbound, address.url, address.ca, content, headers, or_plain=address.plaintext)
    except RequestFailed as error:
        raise NotificationNotDelivered(error.cause) from None
    if not 200 <= status < 300:
        raise NotificationNotDelivered(f"the server responded with status {status}")
    return body


def _describe_error(error: OSError) -> str:
    if isinstance(error, TimeoutError):
        return "the server did not respond in time"
    return error.strerror or type(error).__name__
