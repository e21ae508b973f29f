"""Tables: for people at a terminal they fit it, for everything else a row is a line."""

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


def test_a_table_without_rows_has_its_head(capsys: pytest.CaptureFixture[str]) -> None:
    assert shown(capsys) == ["NAME  MESSAGE"]


def test_wide_letters_keep_columns_apart(capsys: pytest.CaptureFixture[str]) -> None:
    lines = shown(capsys, Row(name="日本", message="wide"), Row(name="abcd", message="[bold]as it is[/bold]"))

    assert lines == ["NAME  MESSAGE", "日本  wide", "abcd  [bold]as it is[/bold]"]


def test_columns_have_titles_of_their_own_and_may_be_made(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [Row(name="a", message="fine")]

    show_table(rows, "_ who=name long_word", _=lambda _: "+", long_word=lambda row: len(row.message))

    assert capsys.readouterr().out == "   WHO  LONG WORD\n+  a    4\n"
