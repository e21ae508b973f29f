"""Sends one notification with the apprise library. It is a separate program because apprise blocks and takes 50 MB.

It reads a JSON request from standard input, so that the URL is in no argument list. If it fails, it prints a fixed
message, because apprise's own error messages quote URLs and responses.

It connects only to the guard (`swarmlet.outbound.guard`): a SOCKS proxy in the agent that checks each destination.
"""

import json
import os
import re
import resource
import socket
import ssl
import sys
import tempfile
from contextlib import redirect_stdout
from typing import Any
from urllib.parse import SplitResult, urlsplit

import urllib3.util.connection
from apprise import Apprise, AppriseAsset, NotifyFormat
from apprise.plugins import url_to_dict

from swarmlet._util.interpreter import forbid_core_dumps

GROUP_MENTION = re.compile(r"@(?=everyone|here|channel|all|room)")
PGP_PARAMETERS = frozenset({"pgp", "pgppub", "pgpprv", "wkd"})
MEMORY_BYTES_MAX = 512 << 20
"""apprise reads a response whole, whatever its size."""


def send(url: str, schemes: list[str], ca: str, title: str, body: str, style: str) -> str:
    """Send a message to a URL that resolves to one of `schemes`. Return why that failed, or an empty string."""
    settings = url_to_dict(url)  # type: ignore[no-untyped-call]
    if not settings or settings["schema"] not in schemes:
        return "the URL is not that of a supported service"
    # "qsd" holds the URL's query parameters. Reject those that would make apprise read a local file.
    if "template" in settings["qsd"]:
        return "the URL names a template, and files are not read"
    if not PGP_PARAMETERS.isdisjoint(settings["qsd"]):
        return "the URL asks for PGP, and key files are not read"
    service = Apprise.instantiate({**settings, "verify": True, "redirect": False}, AppriseAsset(async_mode=False))
    if service is None:
        return "the URL is incomplete or malformed"
    # A parameter or a provider's defaults can turn TLS off, whatever the scheme.
    is_plaintext_allowed = "mailto" in schemes  # the caller allows unencrypted mail, not only "mailtos"
    if getattr(service, "secure_mode", None) == "insecure" and not is_plaintext_allowed:
        return "the URL turns TLS off, which needs --plaintext"
    # The text may quote a container's output, which must not be able to ping a whole chat channel.
    body = GROUP_MENTION.sub("@\N{ZERO WIDTH SPACE}", body)
    with tempfile.NamedTemporaryFile("w", suffix=".pem") as ca_file:
        print(ca, file=ca_file, flush=True)
        ca_bundle_path = ca_file.name if ca else ssl.get_default_verify_paths().cafile or ""
        # An empty NETRC keeps `requests` from sending this host's saved passwords.
        os.environ.update(REQUESTS_CA_BUNDLE=ca_bundle_path, NETRC=os.devnull)
        if ca:  # mail uses OpenSSL's default trust store
            os.environ.update(SSL_CERT_FILE=ca_file.name, SSL_CERT_DIR=os.devnull)
        is_sent = Apprise(service).notify(body, title, style, NotifyFormat.TEXT)
    return "" if is_sent else f"{service.service_name} cannot be reached, or has refused the message"


def confine_to_guard(guard_url: str) -> None:
    """Send this process's HTTP and SMTP connections through the guard, and make all other connections fail.

    The guard is a SOCKS proxy in the agent that checks each destination.
    """
    guard = urlsplit(guard_url)

    def refuse_other_connections(event: str, arguments: tuple[Any, ...]) -> None:
        # The arguments of these audit events are the socket and the destination address.
        is_sending = event in ("socket.connect", "socket.sendto", "socket.sendmsg")
        if is_sending and arguments[1] != (guard.hostname, guard.port):
            raise PermissionError("only the guard may be called")

    def create_connection(address: tuple[str, int], *_arguments: Any, **_options: Any) -> socket.socket:
        return _connect_through(guard, *address)

    sys.addaudithook(refuse_other_connections)
    # Patch the function that `requests` connects with. Its own SOCKS support would need another package.
    urllib3.util.connection.create_connection = create_connection
    socket.create_connection = create_connection  # type: ignore[assignment]  # for smtplib
    os.environ["no_proxy"] = "*"  # ignore the environment's HTTP proxies, since the guard is the only way out


def _connect_through(guard: SplitResult, host: str, port: int) -> socket.socket:
    """Connect with SOCKS 5 and a password (RFC 1928 and 1929). The agent enforces the deadline."""
    connection = socket.socket()
    connection.connect((guard.hostname, guard.port))
    # Version 5, one authentication method: user name and password.
    greeting = b"\x05\x01\x02"
    # Version 1 of the login, the user name and the password.
    login = b"\x01" + _prefix_length(guard.username or "") + _prefix_length(guard.password or "")
    # Version 5, CONNECT, a reserved byte, and a destination given as a domain name.
    request = b"\x05\x01\x00\x03" + _prefix_length(host) + port.to_bytes(2)
    connection.sendall(greeting + login + request)
    # The three replies have 2, 2 and 10 bytes: method accepted, login succeeded, connection established.
    replies = connection.recv(2 + 2 + 10, socket.MSG_WAITALL)
    if not replies.startswith(b"\x05\x02" + b"\x01\x00" + b"\x05\x00"):
        connection.close()
        raise ConnectionRefusedError
    return connection


def _prefix_length(text: str) -> bytes:
    content = text.encode()
    return bytes([len(content)]) + content


if __name__ == "__main__":
    forbid_core_dumps()
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    fields = json.loads(sys.stdin.readline())
    confine_to_guard(fields.pop("guard"))
    with redirect_stdout(sys.stderr):
        problem = send(**fields)
    sys.stdout.write(problem)
