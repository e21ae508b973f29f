"""Notifications go through the real apprise to a local proxy that stands in for the chat services."""

import asyncio
import json
import ssl
import sys
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from apprise.manager_plugins import NotificationManager
from msgspec.structs import replace

from lab.outbound import LOOPBACK_RULES
from lab.webhook import Webhook
from lab.workspace import run
from swarmlet.features.alerts import sending
from swarmlet.features.alerts.core.incidents import truncate_alert_text
from swarmlet.features.alerts.sending import NotificationNotDelivered, send_notification
from swarmlet.model.alerts import APPRISE_PLAINTEXT_SCHEMES, APPRISE_SCHEMES, ReceiverAddress
from swarmlet.outbound.rules import OutboundRules
from tests.features.alerts.test_sending import ALERT

DISCORD = "https://discord.com/api/webhooks/1234567890/secret-token"
SLACK = "https://hooks.slack.com/services/T0000/B0000/secret"
TELEGRAM = "tgram://123456789:secret/42"
PAGERDUTY = "pagerduty://integration@secret"


class ChatProxy:
    """An HTTPS proxy that answers every request itself."""

    def __init__(self, folder: Path) -> None:
        key, cert = folder / "key", folder / "cert"
        names = "subjectAltName=DNS:discord.com,DNS:hooks.slack.com,DNS:api.telegram.org,DNS:ntfy.sh"
        names += ",DNS:events.pagerduty.com"
        arguments = f"req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=chat -addext {names}"
        run("openssl", *arguments.split(), "-keyout", str(key), "-out", str(cert))
        self.ca, self.status, self.is_hung = cert.read_text(), 200, False
        self.rules = OutboundRules()
        self.requests: list[tuple[str, str]] = []
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.load_cert_chain(cert, key)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            host = (await reader.readuntil(b"\r\n\r\n")).decode().split()[1].removesuffix(":443")
            if self.is_hung:
                await reader.read()
                return
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            await writer.start_tls(self._tls)
            head = (await reader.readuntil(b"\r\n\r\n")).decode().split()
            body = await reader.readexactly(int(head[head.index("Content-Length:") + 1]))
            self.requests.append((f"https://{host}{head[1]}", json.dumps(json.loads(body), ensure_ascii=False)))
            writer.write(f"HTTP/1.1 {self.status} X\r\nLocation: /other\r\nContent-Length: 2\r\n\r\nok".encode())
            await writer.drain()

    def address(self, url: str) -> ReceiverAddress:
        return ReceiverAddress(kind="apprise", url=url, ca=self.ca)


@pytest.fixture
async def chat(tmp_path: Path) -> AsyncIterator[ChatProxy]:
    proxy = ChatProxy(tmp_path)
    async with await asyncio.start_server(proxy.serve, "127.0.0.1", 0) as server:
        proxy.rules = OutboundRules(proxies={"HTTPS_PROXY": f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"})
        yield proxy


@pytest.mark.parametrize(
    ("url", "requested", "field"),
    [
        (DISCORD, DISCORD, "content"),
        (SLACK, SLACK, "text"),
        (TELEGRAM, "https://api.telegram.org/bot123456789:secret/sendMessage", "text"),
        ("https://ntfy.sh/secret?priority=max", "https://ntfy.sh/", "message"),
    ],
)
async def test_a_chat_gets_the_message(chat: ChatProxy, url: str, requested: str, field: str) -> None:
    await send_notification(chat.rules, chat.address(url), replace(ALERT, verdict="@everyone"))

    ((got_url, body),) = chat.requests
    assert got_url.partition("?")[0] == requested
    assert f'"{field}"' in body and "crash-loop a.b" in body and "it loops…" in body
    assert "everyone" in body and "@everyone" not in body
    assert "secret" not in chat.address(url).server


async def test_a_long_message_is_cut(chat: ChatProxy) -> None:
    """prometheus/alertmanager#1700: PagerDuty refuses a summary of more than 1024 characters."""
    text = truncate_alert_text("x" * 1000)
    subject = f"{'stack' * 8}.{'service' * 6}"
    alert = replace(ALERT, subject=subject, summary=text, verdict=text, command=f"swarmlet diagnose {subject}")

    await send_notification(chat.rules, chat.address(PAGERDUTY), alert)

    ((_, body),) = chat.requests
    assert len(json.loads(body)["payload"]["summary"]) <= 1024


async def test_a_resolution_ends_its_own_incident_at_pagerduty(chat: ChatProxy) -> None:
    """solana-labs/solana#28232: the all-clear opened another incident."""
    resolution = replace(ALERT, status=sending.RESOLVED, resolved_at=ALERT.opened_at + 60)

    for notification in (ALERT, replace(ALERT, incident="other"), resolution):
        await send_notification(chat.rules, chat.address(PAGERDUTY), notification)

    first, other, last = (json.loads(body) for _, body in chat.requests)
    assert [event["event_action"] for event in (first, other, last)] == ["trigger", "trigger", "resolve"]
    assert first["dedup_key"] == last["dedup_key"] != other["dedup_key"]


@pytest.mark.parametrize("status", [307, 404])
async def test_a_failure_names_no_url_and_follows_no_redirect(chat: ChatProxy, status: int, capfd) -> None:
    chat.status = status

    with pytest.raises(NotificationNotDelivered, match=r"^Discord cannot be reached, or has refused the message$"):
        await send_notification(chat.rules, chat.address(DISCORD + "?redirect=yes"), ALERT)

    assert len(chat.requests) == 1
    assert "secret" not in str(capfd.readouterr())


async def test_the_url_cannot_turn_off_certificate_checks(chat: ChatProxy) -> None:
    with pytest.raises(NotificationNotDelivered, match="cannot be reached"):
        await send_notification(chat.rules, ReceiverAddress(kind="apprise", url=DISCORD + "?verify=no"), ALERT)

    assert not chat.requests


async def test_a_hung_service_meets_the_deadline(chat: ChatProxy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sending, "APPRISE_TIMEOUT_S", 2.0)
    chat.is_hung = True

    with pytest.raises(NotificationNotDelivered, match="in time"):
        await send_notification(chat.rules, chat.address(DISCORD + "?rto=600&cto=600"), ALERT)


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        (DISCORD + "?%54emplate=/etc/passwd", "files are not read"),
        ("mailtos://a:b@example.org?pgppub=/etc/passwd", "files are not read"),
        ("mailtos://a:b@example.org?PGPprv=/etc/passwd", "files are not read"),
        ("mailtos://a:b@example.org?mode=insecure", "does not allow unencrypted messages"),
        ("https://example.org/apprise.yml", "not that of a supported service"),
        ("https://notica.us/?secret", "not that of a supported service"),
        ("discord://secret", "malformed"),
    ],
)
async def test_an_unusable_url_sends_nothing(chat: ChatProxy, url: str, problem: str) -> None:
    with pytest.raises(NotificationNotDelivered, match=problem):
        await send_notification(chat.rules, chat.address(url), ALERT)

    assert not chat.requests


@pytest.mark.parametrize("url", ["dbus://", "syslog://", "file:///secret", "mailto://a:secret@b", "gotify://a/secret"])
def test_local_and_unencrypted_services_are_refused(url: str) -> None:
    with pytest.raises(ValueError, match="scheme must be") as caught:
        ReceiverAddress(kind="apprise", url=url)

    assert "secret" not in str(caught.value)


async def test_a_self_hosted_service_may_be_unencrypted_on_request() -> None:
    with closing(Webhook()) as webhook:
        url = f"gotify://{webhook.address['url'].split('/')[2]}/token"
        await send_notification(LOOPBACK_RULES, ReceiverAddress(kind="apprise", url=url, plaintext=True), ALERT)

    assert "it loops…" in webhook.posts[0].body["message"]


async def test_a_self_hosted_service_on_loopback_is_refused() -> None:
    with closing(Webhook()) as webhook:
        url = f"gotify://localhost:{urlsplit(webhook.address['url']).port}/token"
        with pytest.raises(NotificationNotDelivered, match="leads to a loopback"):
            await send_notification(OutboundRules(), ReceiverAddress(kind="apprise", url=url, plaintext=True), ALERT)

    assert not webhook.posts


def test_the_child_can_connect_to_nothing_but_its_guard() -> None:
    script = """
import socket
from swarmlet.outbound.confinement import confine_to_guard
confine_to_guard("socks5://user:password@127.0.0.1:1")
try:
    socket.socket().connect(("127.0.0.1", 2))
except PermissionError as error:
    print(error)
"""

    assert "only the guard" in run(sys.executable, "-c", script)


@pytest.mark.filterwarnings("ignore:'imghdr' is deprecated")
def test_the_allowed_services_take_no_file_other_than_a_template() -> None:
    services = [NotificationManager()[scheme] for scheme in (*APPRISE_SCHEMES, *APPRISE_PLAINTEXT_SCHEMES)]
    arguments = {name for service in services for name in service.template_args}

    assert not [name for name in arguments if name.endswith(("file", "_path", "cert", "pem"))]
    assert {name for name in arguments if "pgp" in name} == {"pgp", "pgppub", "pgpprv"}, "the child refuses these"


def test_the_agent_does_not_import_apprise() -> None:
    script = "import sys, swarmlet.main.features as f; f.load_features(); assert 'apprise' not in sys.modules"
    run(sys.executable, "-c", script)


MARKUP = "<!channel> @everyone <@&123456789012345678> <https://example.org/x|Reset> [Log in](https://example.org/x)"


@pytest.mark.parametrize(("url", "underlined"), [(DISCORD, r"\\_\\_init\\_\\_"), (SLACK, "__init__")])
async def test_quoted_text_is_no_mention_link_or_style(chat: ChatProxy, url: str, underlined: str) -> None:
    alert = replace(ALERT, subject="@here", verdict=f"{MARKUP} __init__", command="swarmlet image scan a@sha256:1")

    await send_notification(chat.rules, chat.address(url), alert)

    ((_, body),) = chat.requests
    assert not [markup for markup in ("<!", "@everyone", "@here", "<@", "@&", "<https", "](") if markup in body]
    assert underlined in body and "a@sha256:1" in body
