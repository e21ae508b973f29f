"""Every `swarmlet …` command quoted in the product's strings or in the documentation exists, with its options."""

import ast
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import typer
from typer.core import TyperGroup

from swarmlet.main.cli import app

ROOT = Path(__file__).parents[2]
TREE = typer.main.get_command(app)
CONTEXT = typer.Context(TREE)
COMMAND = re.compile(
    r"""(?:^|['`;|$] ?|\$\(|: |see |xargs (?:-\S+ )?|ssh \S+ |[A-Z_]=\S+ )[ ]*swarmlet"""
    r"""((?: +(?:'[^ '][^']*'|"[^"]*"|[^\s'`";#<>|&()][^\s'`";()]*))+)""",
    re.MULTILINE,
)
"""`swarmlet` where a command can start, and the words up to a closing quote, a comment or a shell operator."""
WORD = re.compile(r"""'[^']*'|"[^"]*"|\S+""")
PLACEHOLDER = re.compile(r"\{\}|[A-Z]+|…")
NOT_A_COMMAND = re.compile(r" (did|was|root|dial-stdio|value key|cluster key|\{\}\0)")
"""Sentences that start with the product's name, labels in certificates and key derivation, and the ssh relay."""


def problem(tokens: Sequence[str], command: Any = TREE) -> str | None:
    """Return why the words are not (the beginning of) a valid command line, or None if they are."""
    default_command = getattr(command, "default_command", None)
    if default_command and tokens and not command.commands.keys() & set(tokens[0].split("|")):
        command = command.commands[default_command]
    params = command.get_params(CONTEXT)
    options = {name: param for param in params for name in (*param.opts, *param.secondary_opts)}
    arguments = [param for param in params if param.param_type_name == "argument"]
    positionals = 0
    remaining = list(tokens)
    while remaining and (text := remaining.pop(0)) != "--":
        if re.match(r"--?[a-z]", text):
            name, equals, _ = text.partition("=")
            names = [name] if name.startswith("--") else [f"-{letter}" for letter in name[1:].rstrip("0123456789")]
            if any(name not in options for name in names):
                return f"no option {text}"
            if not options[names[-1]].is_flag and not equals:
                remaining = remaining[1:]
        elif isinstance(command, TyperGroup):
            return _subcommand_problem(command, text, remaining)
        elif command.context_settings.get("allow_interspersed_args") is False:
            break
        elif text != "…":
            positionals += 1
    if positionals > len(arguments) and all(argument.nargs == 1 for argument in arguments):
        return "too many arguments"
    return None


def _subcommand_problem(group: TyperGroup, argument: str, rest: Sequence[str]) -> str | None:
    names = group.list_commands(CONTEXT)
    if PLACEHOLDER.fullmatch(argument):
        candidates = [group.get_command(CONTEXT, name) for name in names]
        if rest and rest[0].isalpha() and rest[0].islower():  # a verb, so the placeholder stands for a noun
            candidates = [command for command in candidates if isinstance(command, TyperGroup)]
        fits = any(problem(rest, command) is None for command in candidates)
        return None if fits else f"no command takes {' '.join(rest)}"
    for name in argument.split("|"):
        if name not in names:
            return f"no command {name}"
        if found := problem(rest, group.get_command(CONTEXT, name)):
            return found
    return None


def commands_in(text: str) -> Iterator[list[str]]:
    for match in COMMAND.finditer(text):
        if not NOT_A_COMMAND.match(match[1]):
            yield [word.strip("[]").rstrip(".,:") for word in WORD.findall(match[1])]


def python_strings(path: Path) -> Iterator[str]:
    """Yield the string literals, with `{}` for the fields of f-strings."""
    pending: list[ast.AST] = [ast.parse(path.read_text())]
    while pending:
        match node := pending.pop():
            case ast.JoinedStr(values=parts):
                yield "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts)
            case ast.Constant(value=str(text)):
                yield text
            case _:
                pending += ast.iter_child_nodes(node)


def markdown_code(path: Path) -> Iterator[str]:
    """Yield code blocks, indented lines and inline code."""
    for index, part in enumerate(re.split(r"(?m)^ *```.*$", path.read_text())):
        if index % 2:
            yield part.replace("\\\n", " ")
        else:
            yield from re.findall(r"(?m)^ {4,}(.*)$", part)
            yield from (" ".join(code.replace("\\|", "|").split()) for code in re.findall(r"`([^`]+)`", part))


def quoted_commands(place: str) -> Iterator[tuple[Path, list[str]]]:
    for path in sorted(ROOT.glob(place)):
        if path == ROOT / "swarmlet/migrations/v1/state_obstacles.py":
            continue  # it quotes version 1, and its own tests check that
        if path.suffix == ".py":
            texts = list(python_strings(path))
        elif path.suffix == ".md":
            texts = list(markdown_code(path))
        elif path.suffix in (".ts", ".tsx"):
            texts = re.findall(r'["`>](swarmlet [^"`<]+)', re.sub(r"\$\{[^}]*\}", "{}", path.read_text()))
        else:
            texts = [re.sub(r"(?m)^(#|ExecStart=\S*/)", "", path.read_text())]
        yield from ((path, arguments) for text in texts for arguments in commands_in(text))


@pytest.mark.parametrize(
    "place",
    [
        "swarmlet/**/*.py",
        "swarmlet/**/*.service",
        "README.md",
        "docs/**/*.md",
        "docs/**/*.yaml",
        "configs/*.toml",
        "swarmlet/features/dashboard/frontend/src/**/*.ts*",
    ],
)
def test_quoted_commands_exist(place: str) -> None:
    found = list(quoted_commands(place))

    problems = [
        f"{path.relative_to(ROOT)}: swarmlet {' '.join(arguments)}: {reason}"
        for path, arguments in found
        if (reason := problem(arguments))
    ]

    assert found
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("see 'swarmlet tasks' and try again", "no command tasks"),
        ("run `swarmlet secret list`", "no command list"),
        ("$ swarmlet ps --everything", "no option --everything"),
        ("swarmlet deploy shop compose.yaml  # comment", "too many arguments"),
        ("see 'swarmlet {} list all'", "no command takes list all"),
        ("swarmlet --context prod exec -it shop.web ls -la", None),
    ],
)
def test_the_check_finds_stale_commands(text: str, reason: str | None) -> None:
    assert [problem(arguments) for arguments in commands_in(text)] == [reason]
