"""The Compose file for a repository that has only a Dockerfile."""

import json

import pytest

from swarmlet.compose import ComposeInputs, ComposeSource, check_stack
from swarmlet.features.git.core.web_service import build_compose_document, choose_port, read_last_stage


@pytest.mark.parametrize(
    ("dockerfile", "port"),
    [
        ("FROM a", 8080),
        ("FROM a\nEXPOSE 53/udp 3000/tcp", 3000),
        ("FROM a\nENV PORT 5000\nEXPOSE ${PORT}", 5000),
        ("FROM a AS build\nEXPOSE 1\nFROM b", 8080),
        ("FROM a AS base\nEXPOSE 81\nFROM base", 81),
    ],
)
def test_the_port_is_that_of_the_last_stage(dockerfile: str, port: int) -> None:
    assert choose_port(read_last_stage(dockerfile), {}) == port


def test_the_file_is_valid_keeps_each_volume_and_holds_no_stored_value() -> None:
    stage = read_last_stage('FROM a\nVOLUME ["/app/data", "/app-data"]')
    variables = {"KEY": "hunter2"}

    text = json.dumps(build_compose_document(stage, variables, "shop.example.org"))

    parsed = check_stack("shop", ComposeInputs((ComposeSource("compose.yaml", text),), variables, folder="/shop"))
    assert not parsed.errors and "hunter2" not in text
    assert len({mount.source for mount in parsed.services["web"].template.mounts}) == 2
