"""Tables fit the terminal when there is one, and otherwise have one line per row."""

import pytest
from pydantic import BaseModel

from swarmlet.cli.listing import show_table


class Row(BaseModel):
    name: str
    message: str


def shown(capsys: pytest.CaptureFixture[str], *rows: Row) -> list[str]:
    show_table(rows, "name message")
    return capsys.readouterr().out.splitlines()


def test_columns_are_as_wide_as_their_widest_cell(capsys: pytest.CaptureFixture[str]) -> None:
    lines = shown(capsys, Row(name="a", message="fine"), Row(name="longer", message=""))

    assert lines == ["NAME    MESSAGE", "a       fine", "longer"]


@pytest.mark.parametrize("message", ["x" * 3_000, "word " * 600 + "end", "two\nlines\r\n\tand more"])
def test_a_row_is_one_line_however_long(capsys: pytest.CaptureFixture[str], message: str) -> None:
    head, line = shown(capsys, Row(name="a", message=message))

    assert head == "NAME  MESSAGE"
    assert line.split() == ["a", *message.split()]


def test_empty_table_has_a_header(capsys: pytest.CaptureFixture[str]) -> None:
    assert shown(capsys) == ["NAME  MESSAGE"]


def test_double_width_characters_keep_columns_aligned(capsys: pytest.CaptureFixture[str]) -> None:
    lines = shown(capsys, Row(name="日本", message="wide"), Row(name="abcd", message="[bold]as it is[/bold]"))

    assert lines == ["NAME  MESSAGE", "日本  wide", "abcd  [bold]as it is[/bold]"]


def test_columns_can_be_renamed_and_computed(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [Row(name="a", message="fine")]

    show_table(rows, "_ who=name long_word", _=lambda _: "+", long_word=lambda row: len(row.message))

    assert capsys.readouterr().out == "   WHO  LONG WORD\n+  a    4\n"
