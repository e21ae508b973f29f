"""Sends one notification to one receiver by webhook, ntfy (docs.ntfy.sh/publish), email or apprise.

Error messages never quote a URL or a server's response, because they are stored and viewers can read them.
"""

import asyncio
import json
import sys
from base64 import b64encode
from importlib import import_module
from subprocess import DEVNULL, PIPE
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

from msgspec import Struct
from msgspec.structs import asdict

from swarmlet._util.child_process import start_child
from swarmlet.cluster.pki.vault import SecretUndecryptable, Vault
from swarmlet.errors import SwarmletError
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
from swarmlet.outbound.errors import ConnectionFailed, RequestFailed
from swarmlet.outbound.guard import open_guard
from swarmlet.outbound.http import create_tls_client_context, fetch
from swarmlet.outbound.rules import OutboundRules
from swarmlet.outbound.sockets import connect

MAIL_TIMEOUT_S, APPRISE_TIMEOUT_S = 15.0, 25.0
SMTP_PORT, SUBMISSION_PORT, SUBMISSION_TLS_PORT = 25, 587, 465
FIRING, RESOLVED, TEST = "firing", "resolved", "test"
SUCCEEDED, FAILED = "succeeded", "failed"
STYLES = {
    "critical": (5, "rotating_light", "failure"),
    "warning": (3, "warning", "warning"),
    FAILED: (3, "x", "failure"),
    **dict.fromkeys((RESOLVED, SUCCEEDED), (2, "white_check_mark", "success")),
}
"""For each label, the priority and tag of ntfy, and the notification type of apprise."""
_APPRISE_TURNS: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
"""By URL, so that a burst of alerts starts one process per receiver."""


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
        shared = incident.model_dump(include=set(cls.__struct_fields__))
        return cls(incident.id, RESOLVED if is_resolution else FIRING, cluster, **shared)

    @classmethod
    def from_deploy_result(cls, result: Activity, cluster: str) -> "AlertNotification":
        """Build the notification for an entry of the activity feed."""
        status, severity = (FAILED, "warning") if result.is_failure else (SUCCEEDED, "info")
        command = f"swarmlet events {result.stack}"
        return cls(result.id, status, cluster, "deploy", result.stack, result.text, command, result.at, severity)

    @property
    def id(self) -> str:
        """The idempotency key, which is the same for every attempt."""
        return f"{self.incident}-{self.opened_at:.0f}-{self.status}"

    @property
    def label(self) -> str:
        """The severity, or the status of a resolution or a deploy."""
        return self.status if self.status in STYLES else self.severity

    @property
    def title(self) -> str:
        """The subject line: cluster, label, rule and subject."""
        return f"[{self.cluster}] {self.label}: {self.rule} {self.subject}"

    @property
    def body(self) -> str:
        """The message text: summary, likely cause and suggested command."""
        if self.resolved_at is not None:
            return f"Resolved: {self.summary}"
        if self.status == SUCCEEDED:
            return self.summary
        return "\n".join((self.summary, *([f"Cause: {self.verdict}"] if self.verdict else []), f"Next: {self.command}"))


async def notify_receiver(
    outbound: OutboundRules, vault: Vault, state: ClusterState, receiver: AlertReceiver, notification: AlertNotification
) -> None:
    """Decrypt a receiver's address and send it a notification. Raises `NotificationNotDelivered`."""
    try:
        address = decode(ReceiverAddress, vault.decrypt(state, receiver.address))
    except SecretUndecryptable as error:
        raise NotificationNotDelivered(f"{error}: set the receiver again") from None
    await send_notification(outbound, address, notification)


async def send_notification(outbound: OutboundRules, address: ReceiverAddress, notification: AlertNotification) -> None:
    """Send a notification to an address. Raises `NotificationNotDelivered`."""
    title, body = notification.title, notification.body
    match address.kind:
        case ReceiverKind.WEBHOOK:
            payload = {**asdict(notification), "text": f"{title}\n{body}"}
            await _post(outbound, address, address.url, notification.id, payload)
        case ReceiverKind.NTFY:
            url, (priority, tag, _) = urlsplit(address.url), STYLES[notification.label]
            root, _, topic = url.path.rstrip("/").rpartition("/")
            message = {"topic": topic, "title": title, "message": body, "priority": priority, "tags": [tag]}
            await _post(outbound, address, url._replace(path=f"{root}/").geturl(), notification.id, message)
        case ReceiverKind.MAIL:
            await _mail(outbound, address, notification)
        case ReceiverKind.APPRISE:
            await _run_apprise(outbound, address, title, body, STYLES[notification.label][2])


async def _run_apprise(outbound: OutboundRules, address: ReceiverAddress, title: str, body: str, style: str) -> None:
    target = {"url": address.url, "schemes": address.apprise_schemes, "ca": address.ca}
    request = {**target, "title": title, "body": body, "style": style}
    command = (sys.executable, "-P", "-m", f"{__package__}.apprise_child")
    is_plain = address.url.partition("://")[0] in APPRISE_PLAINTEXT_SCHEMES
    try:
        async with (
            asyncio.timeout(APPRISE_TIMEOUT_S),
            _APPRISE_TURNS.setdefault(address.url, asyncio.Lock()),
            open_guard(outbound, "http" if is_plain else "https") as guard,
            start_child(command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL) as child,
        ):
            request["guard"] = guard.format_url("socks5")
            child.stdin.write(f"{json.dumps(request)}\n".encode())
            problem, status = (await child.stdout.read()).decode(), await child.wait()
    except OSError as error:
        raise NotificationNotDelivered(_describe_error(error)) from None
    if problem and guard.failure:
        raise NotificationNotDelivered(str(guard.failure))
    if problem or status:
        raise NotificationNotDelivered(problem or f"apprise ended with status {status}")


async def _post(outbound: OutboundRules, address: ReceiverAddress, url: str, id_: str, document: object) -> None:
    headers = {"Content-Type": "application/json", "Idempotency-Key": id_}
    if address.user:
        headers["Authorization"] = "Basic " + b64encode(f"{address.user}:{address.password}".encode()).decode()
    elif address.password:
        headers["Authorization"] = f"Bearer {address.password}"
    content = json.dumps(document, ensure_ascii=False).encode()
    try:
        status, _ = await fetch(outbound, url, address.ca, content, headers, or_plain=address.plaintext)
    except RequestFailed as error:
        raise NotificationNotDelivered(error.cause) from None
    if not 200 <= status < 300:
        raise NotificationNotDelivered(f"the server responded with status {status}")


async def _mail(outbound: OutboundRules, address: ReceiverAddress, notification: AlertNotification) -> None:
    await asyncio.to_thread(import_module, "aiosmtplib")
    from email.message import EmailMessage
    from email.utils import formatdate

    import aiosmtplib

    url, message = urlsplit(address.url), EmailMessage()
    message["From"], message["To"], message["Subject"] = address.sender, ", ".join(address.to), notification.title
    message["Date"], message["Auto-Submitted"] = formatdate(), "auto-generated"
    message["Message-ID"] = f"<{notification.id}@{address.sender.partition('@')[2]}>"
    message.set_content(notification.body, cte="quoted-printable")
    uses_tls = url.scheme == "smtps"
    try:
        async with asyncio.timeout(MAIL_TIMEOUT_S):
            tls_context = await asyncio.to_thread(create_tls_client_context, address.ca)
            refused, _ = await aiosmtplib.send(
                message,
                sock=await connect(outbound, url.hostname or "", _choose_mail_port(address)),
                hostname=url.hostname,
                username=address.user or None,
                password=address.password or None,
                use_tls=uses_tls,
                start_tls=not uses_tls and not address.plaintext,
                tls_context=tls_context,
            )
    except ConnectionFailed as error:
        raise NotificationNotDelivered(str(error)) from None
    except aiosmtplib.SMTPResponseException as error:
        raise NotificationNotDelivered(
            f"the server responded with code {error.code} ({type(error).__name__})"
        ) from None
    except aiosmtplib.SMTPRecipientsRefused:
        raise NotificationNotDelivered("the server refused all recipients") from None
    except (OSError, ValueError) as error:
        raise NotificationNotDelivered(_describe_error(error.__cause__ or error)) from None
    except aiosmtplib.SMTPException as error:
        raise NotificationNotDelivered(error.message) from None
    if refused and notification.status == TEST:  # retrying a real alert would duplicate it for the other recipients
        raise NotificationNotDelivered(f"the server refused {', '.join(refused)}")


def _choose_mail_port(address: ReceiverAddress) -> int:
    url = urlsplit(address.url)
    if url.port:
        return url.port
    if url.scheme == "smtps":
        return SUBMISSION_TLS_PORT
    return SMTP_PORT if address.plaintext else SUBMISSION_PORT


def _describe_error(error: BaseException) -> str:
    if isinstance(error, TimeoutError | asyncio.CancelledError):
        return "the server did not respond in time"
    return str(getattr(error, "strerror", None) or type(error).__name__)
