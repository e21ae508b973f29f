"""`swarmlet config --quiet` accepts real-world stacks and gives each warning a key and a line."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from swarmlet.main.cli import app

STACKS = sorted((Path(__file__).parents[3] / "compose" / "data" / "real").glob("*.yaml"))
NEEDING_THE_HOST = ("minecraft", "plex", "traefik-golang", "wireguard")
"""The default policy refuses these, and nothing else is wrong with them."""


@pytest.mark.parametrize("path", STACKS, ids=lambda path: path.stem)
def test_a_real_stack_is_accepted_by_the_command(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PLEX_MEDIA_PATH", "/srv/media")
    shown = CliRunner().invoke(app, ["config", "--quiet", "-f", str(path)])
    view = json.loads(CliRunner().invoke(app, ["config", "--quiet", "-f", str(path), "--output", "json"]).stdout)

    assert (shown.exit_code, view["accepted"]) == ((1, False) if path.stem in NEEDING_THE_HOST else (0, True))
    lines = path.read_text().splitlines()
    for finding in view["findings"]:
        assert (finding["severity"] == "warning" or "breaks the policy rule" in finding["message"]) and finding["key"]
        assert 1 <= finding["line"] <= len(lines) and finding["column"] >= 1
        place = f"{path}:{finding['line']}:{finding['column']}: {finding['severity']}: {finding['key']}: "
        assert any(line.startswith(place) for line in shown.stdout.splitlines())


def test_all_real_stacks_are_here() -> None:
    assert len(STACKS) == 19
