"""Decide whether a command in a task gets this process's standard input and a TTY.

The options and their defaults are those of `docker compose exec` and `run`: input is forwarded, and a terminal gets a
TTY. Two things differ, so that more scripts work. Redirected input is never an error, and a background job leaves the
terminal alone, since the kernel would stop it.
"""

import os
import stat
import sys
from enum import Enum, auto
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import typer
from typer.core import TyperCommand, TyperOption

from swarmlet.cli.arguments import InvalidArgument
from swarmlet.features.sessions.commands.terminal import STDIN, STDOUT

InteractiveOption = Annotated[
    bool | None,
    typer.Option(
        "--interactive/--no-interactive",
        "-i",
        help="Forward standard input, which is the default. Also --interactive=false.",
        show_default=False,
    ),
]
TtyOption = Annotated[
    bool | None,
    typer.Option(
        "--tty/--no-tty", "-t/-T", help="Allocate a pseudo-TTY. Default: only at a terminal.", show_default=False
    ),
]

SWITCHES = {
    **dict.fromkeys(("--interactive", "-i"), ("--interactive", "--no-interactive")),
    **dict.fromkeys(("--tty", "-t"), ("--tty", "--no-tty")),
    **dict.fromkeys(("--no-tty", "--no-TTY", "-T"), ("--no-tty", "--tty")),
}
"""For each of Compose's switches, our options for its values true and false."""
TRUE_WORDS = ("true", "t", "1")
FALSE_WORDS = ("false", "f", "0")


class InputKind(Enum):
    """The kind of file that is this process's standard input."""

    NONE = auto()
    """/dev/null, or a closed descriptor."""
    REDIRECTED = auto()
    TERMINAL = auto()
    BACKGROUND_TERMINAL = auto()
    """A terminal on which another job is in the foreground, as with `&` or under `timeout`."""


class Streams(NamedTuple):
    """Whether a command gets standard input, and whether it runs on a TTY."""

    stdin: bool
    tty: bool


class ComposeStyleCommand(TyperCommand):
    """A command whose switches take a value, as in `--interactive=false`, which Typer's switches cannot."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments, after translating the switches. The words of the task's command stay as they are."""
        valued_options = set()
        for parameter in self.params:
            if isinstance(parameter, TyperOption) and not parameter.is_flag:
                valued_options.update(parameter.opts)

        words = list(args)
        is_value = False
        for index, word in enumerate(args):
            if is_value:
                is_value = False
            elif word.startswith("-") and word != "--":
                words[index] = _translate_switch(word)
                is_value = _expects_value(word, valued_options)
            elif word == "--" or not ctx.allow_interspersed_args:
                break
        return super().parse_args(ctx, words)


def choose_streams(interactive: bool | None, tty: bool | None, input_kind: InputKind, shows_output: bool) -> Streams:
    """Choose a command's streams.

    Args:
        interactive: The value of `--interactive`, or None if it was not given.
        tty: The value of `--tty`, or None if it was not given.
        shows_output: Whether standard output is a terminal.
    """
    has_terminal = input_kind is InputKind.TERMINAL or (
        input_kind is InputKind.BACKGROUND_TERMINAL and bool(interactive)
    )
    has_input = has_terminal or input_kind is InputKind.REDIRECTED
    if interactive is False:
        return Streams(stdin=False, tty=shows_output if tty is None else tty)
    if tty and not has_terminal and not (interactive and has_input):
        # A script uses `-t` alone to get a TTY for the output, as with `docker exec`.
        return Streams(stdin=False, tty=True)
    # A TTY would echo redirected input and damage binary data, in both directions.
    return Streams(stdin=has_input, tty=has_terminal and (shows_output if tty is None else tty))


def detect_streams(interactive: bool | None, tty: bool | None) -> Streams:
    """Choose a command's streams for this process's standard input and output."""
    return choose_streams(interactive, tty, classify_input(), os.isatty(STDOUT))


def classify_input() -> InputKind:
    """Return the kind of this process's standard input."""
    # Without a standard input at the start, descriptor 0 now belongs to some other file.
    if sys.__stdin__ is None:
        return InputKind.NONE
    if not os.isatty(STDIN):
        status = os.fstat(STDIN)
        is_null_device = stat.S_ISCHR(status.st_mode) and status.st_rdev == Path(os.devnull).stat().st_rdev
        return InputKind.NONE if is_null_device else InputKind.REDIRECTED
    try:
        is_in_foreground = os.tcgetpgrp(STDIN) == os.getpgrp()
    except OSError:  # it is not the controlling terminal, so job control does not apply
        return InputKind.TERMINAL
    return InputKind.TERMINAL if is_in_foreground else InputKind.BACKGROUND_TERMINAL


def _translate_switch(word: str) -> str:
    """Return our option for one of Compose's switches, and any other word unchanged."""
    name, has_value, value = word.partition("=")
    if name not in SWITCHES:
        return word
    if_true, if_false = SWITCHES[name]
    if not has_value or value.lower() in TRUE_WORDS:
        return if_true
    if value.lower() in FALSE_WORDS:
        return if_false
    raise InvalidArgument(value, f"true or false for {name}")


def _expects_value(word: str, valued_options: set[str]) -> bool:
    """Return whether the next word is the value of this option, or of the last one in a group such as `-ie`."""
    if word.startswith("--"):
        return word in valued_options
    for position, letter in enumerate(word[1:], start=1):
        if f"-{letter}" in valued_options:
            return position == len(word) - 1  # otherwise the rest of the word is the value
    return False
