"""Sends one notification with the apprise library. It is a separate program because apprise blocks and takes 50 MB.

It reads a JSON request from standard input, so that the URL is in no argument list. If it fails, it prints a fixed
message, because apprise's own error messages quote URLs and responses.

It connects only to the guard (`swarmlet.outbound.guard`): a SOCKS proxy in the agent that checks each destination.
"""

import json
import os
import resource
import ssl
import sys
import tempfile
from contextlib import redirect_stdout

from apprise import Apprise, AppriseAsset, NotifyFormat
from apprise.plugins import url_to_dict

from swarmlet._util.interpreter import forbid_core_dumps
from swarmlet.features.alerts.markup import escape_for_service
from swarmlet.outbound.confinement import confine_to_guard

PGP_PARAMETERS = frozenset({"pgp", "pgppub", "pgpprv", "wkd"})
MESSAGE_CHARS_MAX = 1000
"""For the title and the body together. PagerDuty and Pushover accept little more, and apprise cuts nothing."""
MEMORY_BYTES_MAX = 512 << 20
"""apprise reads a response whole, whatever its size."""


def send(url: str, schemes: list[str], ca: str, title: str, body: str, style: str, incident: str) -> str:
    """Send a message to a URL that resolves to one of `schemes`. Return why that failed, or an empty string.

    `incident` is the same for an alert and its resolution.
    """
    settings = url_to_dict(url)  # type: ignore[no-untyped-call]
    if not settings or settings["schema"] not in schemes:
        return "the URL is not that of a supported service"
    # "qsd" holds the URL's query parameters. Reject those that would make apprise read a local file.
    if "template" in settings["qsd"]:
        return "the URL names a template, and files are not read"
    if not PGP_PARAMETERS.isdisjoint(settings["qsd"]):
        return "the URL asks for PGP, and key files are not read"
    if settings["schema"] == "pagerduty":
        # By default every message opens an incident, even a resolution. With "map", a success resolves its key instead.
        settings = {"action": "map", "dedup": incident, **settings}
    service = Apprise.instantiate({**settings, "verify": True, "redirect": False}, AppriseAsset(async_mode=False))
    if service is None:
        return "the URL is incomplete or malformed"
    # A parameter or a provider's defaults can turn TLS off, whatever the scheme.
    is_plaintext_allowed = "mailto" in schemes  # the caller allows unencrypted mail, not only "mailtos"
    if getattr(service, "secure_mode", None) == "insecure" and not is_plaintext_allowed:
        return "the URL turns TLS off, but the receiver does not allow unencrypted messages"
    title, body = escape_for_service(title, body, settings["schema"], settings.get("format", ""))
    body = body[: MESSAGE_CHARS_MAX - len(title)]
    with tempfile.NamedTemporaryFile("w", suffix=".pem") as ca_file:
        print(ca, file=ca_file, flush=True)
        ca_bundle_path = ca_file.name if ca else ssl.get_default_verify_paths().cafile or ""
        # An empty NETRC keeps `requests` from sending this host's saved passwords.
        os.environ.update(REQUESTS_CA_BUNDLE=ca_bundle_path, NETRC=os.devnull)
        if ca:  # mail uses OpenSSL's default trust store
            os.environ.update(SSL_CERT_FILE=ca_file.name, SSL_CERT_DIR=os.devnull)
        is_sent = Apprise(service).notify(body, title, style, NotifyFormat.TEXT)
    return "" if is_sent else f"{service.service_name} cannot be reached, or has refused the message"


if __name__ == "__main__":
    forbid_core_dumps()
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    fields = json.loads(sys.stdin.readline())
    confine_to_guard(fields.pop("guard"))
    with redirect_stdout(sys.stderr):
        problem = send(**fields)
    sys.stdout.write(problem)
