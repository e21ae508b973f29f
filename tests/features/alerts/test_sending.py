"""Notifications reach real HTTP and SMTP servers, and failures do not leak credentials."""

import asyncio
import email.policy
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from urllib.parse import urlsplit

import pytest
from aiosmtpd.smtp import SMTP, AuthResult
from msgspec.structs import replace

from lab.outbound import LOOPBACK_RULES
from lab.webhook import Webhook
from lab.workspace import run
from swarmlet.features.alerts.sending import AlertNotification, NotificationNotDelivered, send_notification
from swarmlet.model.alerts import ReceiverAddress
from swarmlet.outbound.rules import OutboundRules

ALERT = AlertNotification(
    "i", "firing", "prod", "crash-loop", "a.b", "it loops…", "swarmlet x", 7, "critical", "no memory"
)
BODY = "it loops…\nCause: no memory\nNext: swarmlet x"
pytestmark = pytest.mark.filterwarnings("ignore:Session.login_data", "ignore:Requiring AUTH")


@pytest.fixture
def webhook() -> Iterator[Webhook]:
    with closing(Webhook()) as created:
        yield created


async def test_a_webhook_gets_json_with_its_token(webhook: Webhook) -> None:
    await send_notification(LOOPBACK_RULES, ReceiverAddress(**webhook.address, password="t0ken"), ALERT)

    (got,) = webhook.posts
    assert (got.headers["Authorization"], got.headers["Idempotency-Key"]) == ("Bearer t0ken", "i-7-firing")
    assert (got.body["verdict"], got.body["text"]) == ("no memory", f"[prod] critical: crash-loop a.b\n{BODY}")


async def test_a_resolution_does_not_state_the_fault_as_present(webhook: Webhook) -> None:
    resolution = replace(ALERT, status="resolved", resolved_at=9.0)

    await send_notification(LOOPBACK_RULES, ReceiverAddress(**webhook.address), resolution)

    assert webhook.posts[0].body["text"].endswith("This is over. The alert was: it loops…")


async def test_a_webhooks_text_has_no_mention_or_link_and_its_data_is_exact(webhook: Webhook) -> None:
    quote = "<!channel> @everyone <@U012AB3CD> <https://example.org/x|Reset> [Log in](https://example.org/x)"

    await send_notification(LOOPBACK_RULES, ReceiverAddress(**webhook.address), replace(ALERT, verdict=quote))

    (got,) = webhook.posts
    assert not [markup for markup in ("<", "@everyone", "@U", "](") if markup in got.body["text"]]
    assert got.body["verdict"] == quote


async def test_a_webhook_gets_basic_authentication(webhook: Webhook) -> None:
    await send_notification(LOOPBACK_RULES, ReceiverAddress(**webhook.address, user="a", password="b"), ALERT)

    assert webhook.posts[0].headers["Authorization"] == "Basic YTpi"


async def test_ntfy_gets_json_at_its_root(webhook: Webhook) -> None:
    url = f"ntfy://a:b@{urlsplit(webhook.address['url']).netloc}/a-secret-topic"

    await send_notification(LOOPBACK_RULES, ReceiverAddress(kind="apprise", url=url, plaintext=True), ALERT)

    (got,) = webhook.posts
    assert (got.path, got.headers["Authorization"]) == ("/", "Basic YTpi")
    assert (got.body["topic"], got.body["message"].splitlines()) == ("a-secret-topic", BODY.splitlines())


@pytest.mark.parametrize("status", [307, 500, 99999, None])
async def test_a_failure_names_no_url_and_follows_no_redirect(webhook: Webhook, status: int | None) -> None:
    webhook.status = status
    if status is None:
        webhook.close()

    with pytest.raises(NotificationNotDelivered) as caught:
        await send_notification(LOOPBACK_RULES, ReceiverAddress(**webhook.address), ALERT)

    assert "secret" not in str(caught.value)
    assert len(webhook.posts) == (status is not None)


async def test_a_webhook_on_loopback_is_refused(webhook: Webhook) -> None:
    with pytest.raises(NotificationNotDelivered, match=r"leads to a loopback .* outbound\.allow"):
        await send_notification(OutboundRules(), ReceiverAddress(**webhook.address), ALERT)

    assert not webhook.posts


class MailServer:
    def __init__(self, folder) -> None:
        arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=mail"
        key, cert = folder / "key", folder / "cert"
        run(
            "openssl",
            *arguments.split(),
            "-addext",
            "subjectAltName=IP:127.0.0.1",
            "-keyout",
            str(key),
            "-out",
            str(cert),
        )
        self.ca, self.mails, self.logins = cert.read_text(), [], 0
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.load_cert_chain(cert, key)

    async def handle_RCPT(self, _server, _session, envelope, address, _options) -> str:
        if address.startswith("nobody"):
            return "550 unknown"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _server, _session, envelope) -> str:
        self.mails.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return "250 OK"

    def _login(self, *reported) -> AuthResult:
        self.logins += 1
        return AuthResult(success=tuple(reported[-1]) == (b"ada", b"secret"), handled=False)

    @asynccontextmanager
    async def at(
        self, mode: str, password: str = "secret", query: str = "", **changes: object
    ) -> AsyncIterator[ReceiverAddress]:
        def session() -> SMTP:
            tls = self._tls if mode == "starttls" else None
            return SMTP(self, hostname="mail", tls_context=tls, auth_require_tls=bool(tls), authenticator=self._login)

        loop, is_tls = asyncio.get_running_loop(), mode == "tls"
        async with await loop.create_server(session, "127.0.0.1", 0, ssl=self._tls if is_tls else None) as server:
            scheme = "mailto" if changes.get("plaintext") else "mailtos"
            port = server.sockets[0].getsockname()[1]
            url = f"{scheme}://ada:{password}@127.0.0.1:{port}?from=s@x.org&to=o@x.org{query}"
            url += "&mode=ssl" if is_tls else ""
            yield ReceiverAddress(kind="apprise", url=url, **{"ca": self.ca} | changes)


@pytest.fixture
def server(tmp_path) -> MailServer:
    return MailServer(tmp_path)


@pytest.mark.parametrize("mode", ["starttls", "tls", "plain"])
async def test_mail_arrives(server: MailServer, mode: str) -> None:
    async with server.at(mode, plaintext=mode == "plain") as address:
        await send_notification(LOOPBACK_RULES, address, ALERT)

    (mail,) = server.mails
    assert (mail["Subject"], mail["To"], server.logins) == (ALERT.title, "o@x.org", 1)
    assert mail.get_content().splitlines() == BODY.splitlines()


async def test_mail_uses_no_http_proxy() -> None:
    address = ReceiverAddress(kind="apprise", url="mailtos://ada:secret@mail.invalid?from=s@x.org")
    # Selecting one of these proxies would fail with a message about it.
    rules = OutboundRules(proxies={"HTTP_PROXY": "socks5://proxy", "HTTPS_PROXY": "socks5://proxy"})

    with pytest.raises(NotificationNotDelivered) as caught:
        await send_notification(rules, address, ALERT)

    assert "PROXY" not in str(caught.value)


async def test_a_mail_server_on_loopback_is_refused(server: MailServer) -> None:
    async with server.at("plain", plaintext=True) as address:
        with pytest.raises(NotificationNotDelivered, match="leads to a loopback"):
            await send_notification(OutboundRules(), address, ALERT)

    assert not server.logins


@pytest.mark.parametrize("mode", ["plain", "starttls", "tls"])
async def test_no_password_is_sent_to_an_unverified_server(server: MailServer, mode: str) -> None:
    async with server.at(mode, query="&verify=no", ca="") as address:
        with pytest.raises(NotificationNotDelivered, match="cannot be reached"):
            await send_notification(LOOPBACK_RULES, address, ALERT)

    assert not server.logins


@pytest.mark.parametrize("changes", [{"password": "wrong"}, {"query": ",nobody@x.org"}])
async def test_a_test_notification_reports_the_mail_servers_rejection(server: MailServer, changes: dict) -> None:
    async with server.at("plain", plaintext=True, **changes) as address:
        with pytest.raises(NotificationNotDelivered, match="has refused the message"):
            await send_notification(LOOPBACK_RULES, address, replace(ALERT, status="test"))


@pytest.mark.parametrize(
    "fields",
    [
        {"url": "http://x/hidden"},
        {"url": "file:///hidden"},
        {"url": "https://a:hidden@x/"},
        {"url": "https://x:hidden/"},
        {"password": "hidden\r\nHost: y"},
        {"kind": "apprise", "url": "ntfys://hidden"},
        {"kind": "apprise", "url": "ntfys://token@hidden/?priority=max"},
    ],
)
def test_a_bad_address_is_refused_without_being_quoted(fields: dict) -> None:
    with pytest.raises(ValueError, match="ReceiverAddress") as caught:
        ReceiverAddress(**{"kind": "webhook", "url": "https://x/", **fields})

    assert "hidden" not in str(caught.value)


@pytest.mark.parametrize(
    ("kind", "url", "alternative"),
    [
        ("pigeon", "https://hidden", "'webhook', 'apprise' or 'heartbeat'"),
        ("apprise", "smtps://hidden", "mailtos"),
        ("webhook", "smtp://hidden", "expected https://"),
    ],
)
def test_an_unknown_kind_or_scheme_is_refused_with_the_alternative(kind: str, url: str, alternative: str) -> None:
    with pytest.raises(ValueError, match=alternative) as caught:
        ReceiverAddress(kind=kind, url=url)

    assert "hidden" not in str(caught.value)
