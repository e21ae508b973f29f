"""The standard input and the TTY of `exec`, `run` and `task debug`."""

import subprocess
import sys

import pytest

from lab.terminal import at_a_terminal
from swarmlet.cli.arguments import InvalidArgument
from swarmlet.features.sessions.commands.streams import InputKind, Streams, choose_streams
from swarmlet.main.cli import load_command

NONE, REDIRECTED, TERMINAL, BACKGROUND = InputKind
PRINT_KIND = "from swarmlet.features.sessions.commands.streams import classify_input; print(classify_input())"


def parse(command: str, words: str) -> dict:
    top, _, subcommand = command.partition(" ")
    parser = load_command(top).commands[subcommand] if subcommand else load_command(top)
    return parser.make_context(command, words.split()).params


@pytest.mark.parametrize(
    ("options", "input_kind", "shows_output", "stdin", "tty"),
    [
        ("", TERMINAL, True, True, True),
        ("", TERMINAL, False, True, False),
        ("", REDIRECTED, True, True, False),
        ("", NONE, True, False, False),
        ("", BACKGROUND, True, False, False),
        ("-T", TERMINAL, True, True, False),
        ("-i", REDIRECTED, False, True, False),
        ("-it", TERMINAL, False, True, True),
        ("-it", BACKGROUND, True, True, True),
        ("-it", REDIRECTED, True, True, False),
        ("-t", TERMINAL, True, True, True),
        ("-t", NONE, False, False, True),
        ("-t", REDIRECTED, False, False, True),
        ("--interactive=false", REDIRECTED, False, False, False),
        ("--interactive=false", TERMINAL, True, False, True),
        ("-i=0 --no-TTY", TERMINAL, True, False, False),
        ("--tty=false", TERMINAL, True, True, False),
        ("--no-tty=false", TERMINAL, False, True, True),
    ],
)
def test_options_and_local_streams_select_the_commands_streams(
    options: str, input_kind: InputKind, shows_output: bool, stdin: bool, tty: bool
) -> None:
    parsed = parse("exec", f"{options} shop.db psql")

    assert choose_streams(parsed["interactive"], parsed["tty"], input_kind, shows_output) == Streams(stdin, tty)


@pytest.mark.parametrize(("command", "separator"), [("exec", ""), ("run", ""), ("task debug", "--")])
def test_only_the_options_are_translated(command: str, separator: str) -> None:
    parsed = parse(command, f"-Te A=b -u -t=1 --interactive=false shop.db {separator} psql --tty=false -i")

    assert (parsed["interactive"], parsed["tty"], parsed["user"]) == (False, False, "-t=1")
    assert list(parsed["command"]) == ["psql", "--tty=false", "-i"]


def test_a_switch_is_only_true_or_false() -> None:
    with pytest.raises(InvalidArgument, match="true or false for --interactive"):
        parse("exec", "--interactive=maybe shop.db psql")


@pytest.mark.parametrize(("redirection", "kind"), [("", REDIRECTED), ("</dev/null", NONE), ("<&-", NONE)])
def test_input_without_a_terminal_is_classified(redirection: str, kind: InputKind) -> None:
    command = ["sh", "-c", f'"$@" {redirection}', "sh", sys.executable, "-c", PRINT_KIND]

    assert subprocess.check_output(command, input="", text=True).strip() == str(kind)


@pytest.mark.parametrize(("prefix", "kind"), [("", TERMINAL), ("timeout 60", BACKGROUND)])
def test_a_terminal_is_used_only_in_the_foreground(prefix: str, kind: InputKind) -> None:
    with at_a_terminal(["sh", "-c", f'{prefix} "$@"; true', "sh", sys.executable, "-c", PRINT_KIND]) as terminal:
        assert terminal.read_to_end().strip() == str(kind)
