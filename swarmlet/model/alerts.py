"""Stored alerting objects: receivers, silences, and incidents with their notification status.

All timestamps are Unix times.
"""

import re
from enum import StrEnum
from typing import Self
from urllib.parse import urlsplit

from pydantic import Field, model_validator

from swarmlet.errors import InvalidValue, Remedy
from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.secrets import Ciphertext
from swarmlet.model.texts import EncryptedText, PublicName

RECEIVERS = "receivers/"
SILENCES = "silences/"
INCIDENTS = "incidents/"
APPRISE_SCHEMES = (
    "discord", "gchat", "gotifys", "mailtos", "matrixs", "mmosts", "ntfys", "opsgenie", "pagerduty", "pbul", "pover",
    "rockets", "signals", "slack", "tgram", "twilio", "workflow", "workflows", "zulip",
)  # fmt: skip
"""The notification services of the apprise library that may be used.

Some of its other services run programs, read files, or use D-Bus or syslog.
"""
APPRISE_PLAINTEXT_SCHEMES = ("gotify", "mailto", "matrix", "mmost", "ntfy", "rocket", "signal")
NTFY_URL_WITH_TOPIC = re.compile(r"ntfys?://[^/?#]+/[\w-]")


class AlertRule(StrEnum):
    """A built-in alerting rule."""

    SERVICE_DEGRADED = "service-degraded"
    ROLLOUT_FAILED = "rollout-failed"
    DEPLOYMENT_HELD = "deployment-held"
    DEPLOYMENT_FAILED = "deployment-failed"
    DEPLOYMENT_REGRESSED = "deployment-regressed"
    UPDATES_BEHIND = "updates-behind"
    INGRESS_ERRORS = "ingress-errors"
    REPOSITORY_UNREADABLE = "repository-unreadable"
    CRASH_LOOP = "crash-loop"
    JOB_FAILED = "job-failed"
    MEMORY_NEAR_LIMIT = "memory-near-limit"
    BACKUP_FAILED = "backup-failed"
    BACKUP_OVERDUE = "backup-overdue"
    VOLUME_UNAVAILABLE = "volume-unavailable"
    VOLUME_DISK_FULL = "volume-disk-full"
    VOLUME_UNDER_REPLICATED = "volume-under-replicated"
    VOLUME_FAILOVER = "volume-failover"
    IMAGE_UNAVAILABLE = "image-unavailable"
    IMAGE_UNDER_REPLICATED = "image-under-replicated"
    NEW_VULNERABILITY = "new-vulnerability"
    POOL_PROVIDER_FAILING = "pool-provider-failing"
    POOL_PURCHASE_FAILED = "pool-purchase-failed"
    POOL_DEMAND_UNMET = "pool-demand-unmet"
    POOL_REMOVAL_BLOCKED = "pool-removal-blocked"
    POOL_UNKNOWN_SERVER = "pool-unknown-server"
    NODE_LOST = "node-lost"
    DISK_FILLING = "disk-filling"
    LOG_SINK_FAILING = "log-sink-failing"
    CLOCK_SKEW = "clock-skew"
    CERTIFICATE_EXPIRING = "certificate-expiring"
    CERTIFICATE_MISSING = "certificate-missing"
    DNS_NOT_FOLLOWING = "dns-not-following"
    QUORUM_AT_RISK = "quorum-at-risk"
    QUORUM_LOST = "quorum-lost"
    UPGRADE_FAILED = "upgrade-failed"
    REBOOT_FAILED = "reboot-failed"


class AlertSeverity(StrEnum):
    """The severity of an alert."""

    WARNING = "warning"
    CRITICAL = "critical"


class ReceiverKind(StrEnum):
    """The channel through which a receiver is notified."""

    WEBHOOK = "webhook"
    APPRISE = "apprise"
    HEARTBEAT = "heartbeat"


class ReceiverAddress(FrozenModel):
    """The URL and credentials of an alert receiver.

    All of it is stored encrypted, because webhook paths and ntfy topics are secrets too.
    """

    kind: ReceiverKind
    # The patterns admit only printable ASCII: the URL without spaces, and the user without spaces and colons.
    url: str = Field(pattern=r"^[!-~]+$", max_length=2048, repr=False)
    user: str = Field(default="", pattern=r"^[!-9;-~]*$", max_length=256)
    password: str = Field(default="", pattern=r"^[ -~]*$", max_length=4096, repr=False)
    """Sent as a bearer token if no user is set."""
    ca: str = Field(default="", max_length=65_536)
    """CA certificates in PEM. Empty uses the system trust store."""
    plaintext: bool = False
    """Allow `http://`, and the unencrypted services of apprise."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        """Validate the URL and the credentials for the receiver's kind."""
        if self.kind is ReceiverKind.APPRISE:
            return self._check_apprise()

        try:
            url = urlsplit(self.url)
            is_url = url.scheme in ("https", "http") and bool(url.hostname) and url.port != 0
        except ValueError:  # its message would leak the URL
            is_url = False
        if not is_url:
            raise ValueError("the URL is malformed: expected https://HOST[:PORT] or http://HOST[:PORT]")

        if url.username is not None:
            remedy = Remedy("give them as the user and the password instead", "address.user")
            raise InvalidValue("the URL contains credentials").with_remedy(remedy)
        if url.scheme == "http" and not self.plaintext:
            remedy = Remedy("use https://, or allow unencrypted messages", "address.plaintext", True)
            raise InvalidValue("http:// is not encrypted").with_remedy(remedy)
        return self

    def _check_apprise(self) -> Self:
        """Validate the URL of a receiver that is notified through the apprise library."""
        if self.url.partition("://")[0] not in ("https", *self.apprise_schemes):
            secure = ", ".join(APPRISE_SCHEMES)
            plaintext = ", ".join(APPRISE_PLAINTEXT_SCHEMES)
            remedy = Remedy(f"for {plaintext}, allow unencrypted messages", "address.plaintext", True)
            raise InvalidValue(f"the URL's scheme must be https, {secure}").with_remedy(remedy)
        # Without a topic in the path, apprise would treat the host as the topic and publish the alerts on ntfy.sh.
        if self.url.startswith(("ntfy://", "ntfys://")) and not NTFY_URL_WITH_TOPIC.match(self.url):
            raise ValueError("the URL needs a server and a topic: expected ntfys://HOST/TOPIC or https://ntfy.sh/TOPIC")
        if self.user or self.password:
            raise ValueError("an apprise URL includes its credentials and recipients: pass only the URL")
        return self

    @property
    def apprise_schemes(self) -> tuple[str, ...]:
        """The services of apprise that the URL may name."""
        return APPRISE_SCHEMES + (APPRISE_PLAINTEXT_SCHEMES if self.plaintext else ())

    @property
    def server(self) -> str:
        """The part of the URL that is safe to display: scheme, host and port.

        For apprise it is only the scheme, because many of its URLs have a token in place of the host.
        """
        if self.kind is ReceiverKind.APPRISE:
            return self.url.partition("://")[0] + "://..."
        url = urlsplit(self.url)
        return f"{url.scheme}://{url.netloc}"


class AlertReceiver(StoredModel, key=RECEIVERS + "{name}"):
    """A destination for alert notifications."""

    name: PublicName
    kind: ReceiverKind
    server: EncryptedText
    address: Ciphertext
    """An encrypted `ReceiverAddress`."""
    only_critical: bool = False
    send_resolved: bool = False

    @property
    def is_heartbeat(self) -> bool:
        """Whether it is called while the cluster is well. It then gets no notifications, which would count as calls."""
        return self.kind is ReceiverKind.HEARTBEAT


class AlertDelivery(FrozenModel):
    """The status of one notification to one receiver.

    An attempt without an outcome is in progress, or its sender has crashed.
    """

    is_resolution: bool = False
    attempts: int = 1
    is_sent: bool = False
    problem: EncryptedText = ""


class Incident(StoredModel, key=INCIDENTS + "{id}"):
    """One firing of an alert rule for a subject, from opening to resolution."""

    id: PublicName
    rule: AlertRule
    subject: PublicName
    """A service ID, a volume or node name, a certificate's host name, or `cluster`."""
    stack: PublicName = ""
    """Empty unless the subject is a service or a volume."""
    dedup_key: PublicName = ""
    """Distinguishes incidents with the same rule and subject, such as failures of different revisions."""
    severity: AlertSeverity
    summary: EncryptedText
    verdict: EncryptedText = ""
    """The diagnosed cause, if there is one."""
    command: EncryptedText
    """The command that the notification suggests as the next step."""
    opened_at: float
    resolved_at: float | None = None
    flaps: int = 0
    """Number of incidents with the same rule and subject shortly before this one."""
    is_inhibited: bool = False
    """Another incident explains this one, which has therefore not fired and is not sent."""
    is_clearing: bool = False
    """The condition no longer holds. The incident is resolved unless it returns within the quiet period."""
    deliveries: dict[PublicName, AlertDelivery] = Field(default_factory=dict)
    """Keyed by receiver name."""


class AlertSilence(StoredModel, key=SILENCES + "{id}"):
    """A temporary suppression of notifications for matching incidents."""

    id: PublicName
    subject: PublicName = ""
    """An incident subject or a stack name. Empty matches all."""
    rule: AlertRule | None = None
    expires_at: float
    reason: EncryptedText = ""
    created_by: PublicName

    def suppresses(self, incident: Incident, now: float) -> bool:
        """Return whether the silence matches an incident and has not expired."""
        is_match = self.subject in ("", incident.subject, incident.stack) and self.rule in (None, incident.rule)
        return is_match and now < self.expires_at
