"""What a deploy says about the DNS records of a public name."""

import socket
import threading
from typing import Any

import pytest

from swarmlet.features.ingress import lookup
from swarmlet.features.ingress.commands import dns_records

NODES = ("198.51.100.1", "2001:db8::1")
RECORDS = "A 198.51.100.1, AAAA 2001:db8::1"


@pytest.mark.parametrize(
    ("answer", "needed", "expected"),
    [
        (NODES, NODES, "DNS is correct: it resolves to 198.51.100.1, 2001:db8::1"),
        (
            (*NODES, "192.0.2.9"),
            NODES,
            f"needs the DNS records {RECORDS}, unless a proxy forwards to those; it resolves",
        ),
        (socket.EAI_NONAME, NODES, f"needs the DNS records {RECORDS}; it does not resolve yet"),
        (socket.EAI_AGAIN, NODES, f"needs the DNS records {RECORDS}; its current records are unknown"),
        (("192.0.2.9",), (), "no ingress node has a public address"),
    ],
)
def test_records_are_compared_with_the_nodes(
    monkeypatch: pytest.MonkeyPatch, answer: tuple[str, ...] | int, needed: tuple[str, ...], expected: str
) -> None:
    def look_up(*_: object) -> Any:
        if isinstance(answer, int):
            raise socket.gaierror(answer, "failed")
        return [(0, 0, 0, "", (address, 0)) for address in answer]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)

    (line,) = dns_records.describe_dns(["shop.example.org"], needed)

    assert expected in line


def test_lookup_that_hangs_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    released = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: released.wait() and [])
    monkeypatch.setattr(lookup, "LOOKUP_TIMEOUT_S", 0.01)

    (line,) = dns_records.describe_dns(["shop.example.org"], NODES)

    released.set()
    assert "unknown" in line
