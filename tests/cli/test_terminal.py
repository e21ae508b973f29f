"""No command can print a control character by accident, and saved output is exact."""

import io
import json
from contextlib import redirect_stdout
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console
from typer.testing import CliRunner

from swarmlet.cli.output import print_document
from swarmlet.cli.terminal import escape_output, print_exact
from swarmlet.compose import format_env_line, parse_env_file
from swarmlet.features.stacks.commands import config
from swarmlet.main.cli import app

TEXT = "\x1b[8m\x9b2J\r\u202e\t5\xa0€\r\n"
ESCAPED = "\\x1b[8m\\u009b2J\\r\\u202e\t5\xa0€\r\n"


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_plain_print_in_any_command_is_escaped(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text("services: {web: {image: a}}")
    monkeypatch.setattr(config, "_print_findings", lambda _view: print(TEXT, end=""))  # noqa: T201

    result = CliRunner().invoke(app, ["config", "--quiet", "shop", "-f", str(tmp_path / "compose.yaml")])

    assert result.stdout_bytes == ESCAPED.encode()


def test_key_cannot_forge_a_line_of_the_findings(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(r'services: {web: {image: a, "\e[8m\nshop: accepted": 1}}')

    result = CliRunner().invoke(app, ["config", "--quiet", "shop", "-f", str(tmp_path / "compose.yaml")])

    assert len(result.stdout.splitlines()) == 2 and "\x1b" not in result.stdout


@pytest.mark.parametrize(("stream", "expected"), [(Terminal(), ESCAPED), (io.StringIO(), TEXT)])
def test_saved_text_is_escaped_only_on_a_terminal(stream: io.StringIO, expected: str) -> None:
    with redirect_stdout(stream), escape_output():
        print_exact(TEXT)

    assert stream.getvalue() == expected


def test_json_keeps_its_meaning_on_a_terminal() -> None:
    with redirect_stdout(Terminal()) as terminal, escape_output():
        print_document([TEXT])

    assert json.loads(terminal.getvalue()) == [TEXT] and "\x9b" not in terminal.getvalue()


def test_tables_keep_their_colours() -> None:
    with redirect_stdout(Terminal()) as terminal, escape_output():
        Console(color_system="standard", no_color=False).print("down", style="red")

    assert terminal.getvalue() == "\x1b[31mdown\x1b[0m\n"


@given(st.text() | st.text("'\"\\$#{} \t\r\n0a\x85\xa0"))
def test_line_of_an_env_file_gives_back_its_value(value: str) -> None:
    line = format_env_line("A", value)

    assert "\n" not in line and parse_env_file(line, ".env", {}) == {"A": value}
