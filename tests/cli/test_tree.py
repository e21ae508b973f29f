"""Conventions for every command. A new command fails here until it has the standard options or an exemption."""

import os
import re
from collections.abc import Callable, Iterator
from inspect import getsource, unwrap
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

from swarmlet.cli.options import CONTEXT, confirm
from swarmlet.cli.shared_options import WITHOUT_CONTEXT, WITHOUT_OUTPUT
from swarmlet.errors import ActionFailed
from swarmlet.main import cli as main
from tests.cli.cli_builders import all_commands

COMMANDS = all_commands()
ONLY_READ = {
    *(name for name in COMMANDS if name.split()[-1] in ("inspect", "explain", "check", "logs", "status")),
    "plan", "diagnose", "doctor", "config", "kubernetes export", "secret reveal", "network cert authority",
    "auth roots", "auth whoami", "cluster backup verify", "agent check-config", "agent example-config",
    "backup repository password", "image sbom", "cluster metrics", "task output",
}  # fmt: skip
"""The read-only commands other than listings."""
WITHOUT_DRY_RUN = {
    "only the container knows what would happen": {
        "exec",
        "run",
        "task attach",
        "task debug",
        "task cp",
        "task port-forward",
    },
    "what it sends is known only once the layers are compressed": {"image push", "image load"},
    "it only logs a browser in": {"dashboard"},
    "it only serves tools, of which `plan` is the dry run": {"mcp"},
    "it only fills a cache": {"image pull"},
    "only grype can tell whether the file is a database": {"image db import"},
    "it is a trial itself": {"alert receiver test"},
    "it sets up this host": {"init", "join", "agent start", "cluster ca recover"},
    "without --apply it only tells": {"update"},
    "without --yes it only tells": {"cluster recover"},
    "it changes the user's own files": {
        "context create",
        "context use",
        "context rm",
        "auth login",
        "auth logout",
        "cluster backup save",
        "image save",
        "backup download",
    },
}
LOSES_NOTHING = {
    "cancel": "like `rollback`, it discards no write",
    "approve": "it accepts a deployment's risks, which have their own gate",
    "deploy": "a deployment that would lose something is held",
    "rollback": "it discards no write",
    "update": "it deploys",
    "template install": "it refuses a name that has data",
    "adopt": "Docker keeps its data",
    "kubernetes migrate": "the cluster keeps its data",
    "machine init": "it refuses a host that belongs to a cluster",
    "machine add": "it refuses a host that belongs to a cluster",
    "machine restore": "it refuses a host that belongs to a cluster",
    "machine reboot": "volumes stay, and its route refuses to lose other files without force",
    "cluster upgrade": "the data stays",
    "cluster recover": "it sets the old log aside, and without --yes it only tells",
}
"""The commands that ask for confirmation, and yet are not destructive."""
DESTROYING = {
    *(name for name in COMMANDS if re.search(r"\brm\b|revoke| cancel|unset|unmap|prune|disconnect", name)),
    "machine drain", "cluster backup recipients", "cluster ca rotate", "kubernetes unlock", "volume import",
    "volume promote", "backup repository take-over", "env set", "git connect", "secret rotate", "restore", "uninstall",
    "volume move", "cluster rebalance", "restart",
}  # fmt: skip
"""The commands that can lose something. Each has a scenario in `test_losses.py`."""


def having(option: str) -> set[str]:
    return {name for name, command in COMMANDS.items() if any(option in param.opts for param in command.params)}


@pytest.fixture
def answering(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], int]]:
    """A function that attaches the command to a real terminal, types text and returns the screen's descriptor."""
    outer, inner = os.openpty()
    with os.fdopen(inner, closefd=False) as keys, os.fdopen(inner, "w") as screen, monkeypatch.context() as patched:

        def answer(text: str) -> int:
            patched.setattr("sys.stdin", keys)
            patched.setattr("sys.stderr", screen)
            os.write(outer, text.encode())
            return outer

        yield answer
    os.close(outer)


def test_the_commands_are_those_in_the_list() -> None:
    """Users must learn each command, so adding one is a decision that shows in the diff of this list."""
    assert sorted(COMMANDS) == Path(__file__).with_name("commands.txt").read_text().splitlines()


def test_no_command_is_hidden_and_the_common_verbs_have_docker_s_names() -> None:
    assert [name for name, command in COMMANDS.items() if command.hidden] == []
    assert [name for name in COMMANDS if re.search(r" (list|show|describe|remove|delete)\b", name)] == []
    for noun in ("machine", "job", "volume", "image", "secret"):
        assert {f"{noun} ls", f"{noun} inspect"} <= COMMANDS.keys()


def test_the_exceptions_to_the_shared_options_name_real_commands() -> None:
    assert WITHOUT_OUTPUT - COMMANDS.keys() == set()
    assert all(any(f"{name} ".startswith(f"{prefix} ") for name in COMMANDS) for prefix in WITHOUT_CONTEXT)


def test_every_listing_has_the_same_options() -> None:
    plain = {name: unwrap(command.callback) for name, command in COMMANDS.items() if name not in having("--watch")}

    assert having("--watch") == having("--sort") == having("--filter")
    assert {
        name for name, callback in plain.items() if name.endswith(" ls") or "show_table(" in getsource(callback)
    } == {
        "cluster rebalance"  # its table is the outcome of a change
    }
    for name in having("--watch"):
        (output,) = (param for param in COMMANDS[name].params if "-o" in param.opts)
        assert output.display_type(typer.Context(COMMANDS[name])) == "<table|wide|name|json|yaml>"


def test_every_timeout_takes_a_duration_or_seconds() -> None:
    for name in having("--timeout") - {"run"}:  # which parses its own
        for argument, seconds in (("10m", 600), ("0.5", 0.5)):
            parsed = COMMANDS[name].make_context(name, [f"--timeout={argument}"], resilient_parsing=True)
            assert parsed.params["timeout"] == seconds, name


def test_every_command_that_changes_something_has_a_dry_run_or_a_reason() -> None:
    excused = ONLY_READ.union(*WITHOUT_DRY_RUN.values())

    assert COMMANDS.keys() - having("--watch") - having("--dry-run") - excused == set()


def test_every_command_that_asks_is_destructive_or_has_a_reason() -> None:
    assert having("--yes") - DESTROYING - LOSES_NOTHING.keys() == set()


def test_prompt_names_the_context_and_yes_skips_it(answering: Callable[[str], int]) -> None:
    CONTEXT.set("prod")
    screen = answering("Y\n\x04")

    confirm("Never asked?", yes=True)
    confirm("Remove it?", yes=False)
    with pytest.raises(ActionFailed):
        confirm("And after Ctrl-D?", yes=False)

    seen = b""
    while b"Ctrl-D" not in seen:
        seen += os.read(screen, 1_000)
    assert b"[context prod] Remove it? [y/N]" in seen and b"Never" not in seen


@pytest.mark.parametrize("name", COMMANDS)
def test_help_explains_every_parameter_without_python_s_types(name: str) -> None:
    command = COMMANDS[name]
    arguments = [argument for param in command.params for argument in param.opts]

    done = CliRunner().invoke(main.app, [*name.split(), "--help"])

    assert done.exit_code == 0 and command.help
    assert re.findall(r"<[a-z][\w\[\]| ]*>|\{[A-Z]", done.stdout) == []
    assert [param.name for param in command.params if not param.help] == []
    assert len(arguments) == len(set(arguments))


def test_help_paragraphs_wrap_at_the_terminal_s_width() -> None:
    paragraphs = [paragraph for command in COMMANDS.values() for paragraph in command.help.split("\n\n")]

    assert [paragraph for paragraph in paragraphs if "\n" in paragraph] == []


def test_every_name_of_a_stack_a_service_a_task_or_a_node_is_completed() -> None:
    assert [
        (name, param.name)
        for name, command in COMMANDS.items()
        for param in command.params
        if re.fullmatch(r"(STACK|SERVICE|TASK|NODE|[].|[])+", param.metavar) and param._custom_shell_complete is None
    ] == []


@pytest.mark.parametrize(
    ("words", "helps"),
    [
        ("scale", "scale "),
        ("scale a b", "scale "),
        ("ps --sort", "ps "),
        ("machine x", "machine "),
        ("--x", ""),
    ],
)
def test_a_mistake_in_the_command_line_is_one_line_with_the_next_step(words: str, helps: str) -> None:
    done = CliRunner().invoke(main.app, words)

    assert done.exit_code == 2
    assert re.fullmatch(f"swarmlet: .+: see 'swarmlet {helps}--help'\n", done.stderr)
