"""`swarmlet network ingress ls` against a stub API server."""

import json
from collections.abc import Iterator
from http.server import ThreadingHTTPServer

import pytest
from typer.testing import CliRunner

from swarmlet.features.ingress.schema.ingress import (
    FloatingIpView,
    IngressNodeView,
    IngressRouteView,
    IngressView,
)
from swarmlet.main.cli import app
from tests.cli.cli_builders import JsonServer, cli_pointed_at

SHOWN = IngressView(
    revision=3,
    routes=[
        IngressRouteView(
            host="a.example.org", path="/", exact=False, service="shop.web", port=80, ready=2, desired=3, http="auto",
            certificate="CA", trust="browsers trust it", is_trusted=True,
        ),
        IngressRouteView(
            host="b.example.org", path="/x", exact=True, service="shop.web", port=80, ready=2, desired=3, http="auto",
            redirect="https://a.example.org", trust="browsers do not", is_trusted=False,
        ),
    ],
    nodes=[
        IngressNodeView(node="n1", address="192.0.2.1", problems=[]),
        IngressNodeView(node="n2", address="192.0.2.2", problems=["port 80: another program listens there"]),
    ],
    round_robin=("192.0.2.1",),
    vips=(FloatingIpView(address="192.0.2.9", holder="n1", standby=[], problems={"n2": "the node is drained"}),),
)  # fmt: skip


class Answers(JsonServer):
    def do_GET(self) -> None:
        self.reply(SHOWN.model_dump_json())


@pytest.fixture(autouse=True)
def _peer(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with cli_pointed_at(ThreadingHTTPServer(("127.0.0.1", 0), Answers), monkeypatch):
        yield


def test_lists_routes_and_the_serving_nodes_for_dns() -> None:
    shown = CliRunner().invoke(app, ["network", "ingress", "ls"])

    assert shown.stdout.splitlines() == [
        "HOST           PATH        SERVICE                  TASKS  HTTP  CERTIFICATE  TRUSTED",
        "a.example.org  /           shop.web:80              2/3    auto  CA           yes",
        "b.example.org  /x (exact)  → https://a.example.org         auto  internal CA  no",
        "",
        "Ingress nodes: n1 (192.0.2.1)",
        "n2 (192.0.2.2) is not serving: port 80: another program listens there",
        "DNS round robin: 192.0.2.1",
        "Floating IP 192.0.2.9: held by n1; standby: none",
        "  n2 can't hold it: the node is drained",
    ]


def test_json_output_includes_all_nodes() -> None:
    shown = CliRunner().invoke(app, ["network", "ingress", "ls", "--output", "json"])

    assert [node["node"] for node in json.loads(shown.stdout)["nodes"]] == ["n1", "n2"]
