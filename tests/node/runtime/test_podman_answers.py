"""Tests for parsing recorded Podman 4.9 responses and unexpected responses.

The neighbouring tests cover Podman 4.3 and 5.4 directly. The 4.9 responses were recorded from 4.9.3, the release in
Ubuntu 24.04, built from source. With that binary first in `PATH`, those tests run against it too.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from swarmlet.node.runtime.interface import ContainerFailed, ContainerState
from swarmlet.node.runtime.podman.responses import (
    ContainerInspection,
    ContainerSummary,
    Pod,
    PodmanEvent,
    parse_response,
    validate_response,
)
from swarmlet.node.runtime.podman.state_cache import observation_from_inspection

ANSWERS: dict[str, Any] = json.loads((Path(__file__).parent / "data/podman-4.9.json").read_text())


def written(name: str) -> bytes:
    return json.dumps(ANSWERS[name]).encode()


def test_podman_4_9_responses_are_parsed() -> None:
    seen = observation_from_inspection(parse_response(ContainerInspection, written("inspection")))
    rows = [validate_response(ContainerSummary, row) for row in ANSWERS["list"]]
    pod = parse_response(Pod, written("pod"))
    event = parse_response(PodmanEvent, written("event"))

    assert (seen.task, seen.state, seen.pid, seen.address) == ("task0001", ContainerState.RUNNING, 20568, "10.88.0.2")
    assert (seen.stop_signal, seen.started_at, seen.finished_at) == (15, 1798267505.622342, None)
    assert [(row.state, row.labels.get("io.swarmlet.task"), row.started_at) for row in rows] == [
        ("running", "task0001", int(seen.started_at or 0)),
        ("created", "task0003", -62135596800),
    ]
    assert (pod.infra[:4], [member.id[:4] for member in pod.containers]) == ("426e", ["426e", "5a47"])
    assert (event.action, event.container[:4], event.at_ns) == ("died", "7ab5", 1798267508351533408)


@pytest.mark.parametrize("body", [b"", b"{}", b"[]", b"null", b'{"Id": "c1", "State": "running"}', b"<html>"])
def test_unexpected_response_raises_an_error_naming_the_known_versions(body: bytes) -> None:
    with pytest.raises(ContainerFailed, match=r"unknown format .*tested with 4\.3, 5\.4"):
        parse_response(ContainerInspection, body)
