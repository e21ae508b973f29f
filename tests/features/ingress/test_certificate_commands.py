"""`swarmlet network cert` against a stub API server."""

import json
from collections.abc import Iterator
from http.server import ThreadingHTTPServer
from pathlib import Path

import pytest
from typer.testing import CliRunner

from swarmlet.api.schema import Listing
from swarmlet.features.ingress.schema.certificates import CertificateView, IngressCaView
from swarmlet.main.cli import app
from tests.cli.cli_builders import JsonServer, cli_pointed_at

AT = 1_772_323_200.0
SHOWN = [
    CertificateView(host="a.example.org", source="acme", issuer="CA", valid_until=AT, renewal_at=AT, is_trusted=True),
    CertificateView(host="b.example.org", source="imported", issuer="Company", valid_until=AT),
    CertificateView(host="localhost", source="internal-ca", problem="it is not a public domain name", is_trusted=False),
]


class Answers(JsonServer):
    received: list[tuple[str, str, str]]

    def do_GET(self) -> None:
        if self.path == "/v1/certificates":
            self.reply(Listing[CertificateView](revision=3, items=SHOWN).model_dump_json())
        else:
            self.reply(IngressCaView(certificate="-----BEGIN").model_dump_json())

    def do_PUT(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        self.received.append((self.command, self.path, body))
        self.reply('{"revision": 4}')

    do_DELETE = do_POST = do_PUT


@pytest.fixture(autouse=True)
def received(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[tuple[str, str, str]]]:
    monkeypatch.setenv("TZ", "UTC")
    Answers.received = []
    with cli_pointed_at(ThreadingHTTPServer(("127.0.0.1", 0), Answers), monkeypatch):
        yield Answers.received


def test_certificates_are_a_table() -> None:
    shown = CliRunner().invoke(app, ["network", "cert", "ls"])

    assert [line.split("  ")[0] for line in shown.stdout.splitlines()] == [
        "HOST", "a.example.org", "b.example.org", "localhost",
    ]  # fmt: skip
    assert "Company (imported)" in shown.stdout and "internal CA" in shown.stdout
    assert "2026-03-01" in shown.stdout and "it is not a public domain name" in shown.stdout


def test_the_table_says_whether_browsers_trust_each_certificate() -> None:
    header, *rows = CliRunner().invoke(app, ["network", "cert", "ls"]).stdout.splitlines()

    assert [row[header.index("TRUSTED") :].split("  ")[0] for row in rows] == ["yes", "if its issuer is", "no"]


def test_a_certificate_is_imported_from_files_renewed_and_removed(
    tmp_path: Path, received: list[tuple[str, str, str]]
) -> None:
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    cert.write_text("chain")
    key.write_text("secret")

    imported = CliRunner().invoke(
        app, ["network", "cert", "import", "*.example.org", "--cert", str(cert), "--key", str(key)]
    )
    for command in (["renew"], ["rm", "--yes"]):
        assert CliRunner().invoke(app, ["network", "cert", *command, "a.example.org"]).exit_code == 0

    assert imported.stdout == "imported the certificate for *.example.org\n"
    assert json.loads(received[0][2]) == {"certificate": "chain", "key": "secret"}
    assert [request[:2] for request in received] == [
        ("PUT", "/v1/certificates/%2A.example.org"),
        ("POST", "/v1/certificates/a.example.org/renew"),
        ("DELETE", "/v1/certificates/a.example.org"),
    ]


@pytest.mark.parametrize("options", [("--domain", "internal"), ("--any-domain",)])
def test_ca_certificate_is_printed_verbatim(options: tuple[str, ...]) -> None:
    result = CliRunner().invoke(app, ["network", "cert", "authority", *options])

    assert (result.stdout, result.stderr) == ("-----BEGIN", "")


@pytest.mark.parametrize("options", [(), ("--domain", ""), ("--domain", "internal", "--any-domain")])
def test_ca_certificate_for_every_website_is_printed_only_on_request(options: tuple[str, ...]) -> None:
    result = CliRunner().invoke(app, ["network", "cert", "authority", *options])

    assert result.exit_code != 0 and result.stdout == ""
