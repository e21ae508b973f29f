"""Commands are loaded one by one, and called without typer's parser where there is nothing to parse."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import typer
from typer.testing import CliRunner

import swarmlet
from swarmlet.cli import main
from swarmlet.cli.commands import host, services

LOADED = """
import sys
sys.argv = ["swarmlet", *sys.argv[1:]]
from swarmlet.cli import entry
try:
    entry.main()
finally:
    watched = {"importlib.metadata", "pydantic", "rich", "swarmlet.workloads.compose", "swarmlet.api.client"}
    print(sorted(watched & sys.modules.keys()))
"""


@pytest.mark.parametrize(
    ("words", "loaded"),
    [(("version",), "[]"), (("ps",), "['pydantic']"), (("version", "--output=table"), "['pydantic']")],
)
def test_a_command_loads_what_it_needs(words: tuple[str, ...], loaded: str) -> None:
    done = subprocess.run([sys.executable, "-c", LOADED, *words], capture_output=True, text=True, check=False)

    assert done.stdout.splitlines()[-1] == loaded


def test_whoever_lists_the_commands_has_all_of_them() -> None:
    found = {name: main._loaded(name) for name in [*main.PLACES, *main.HINTS]}

    assert {"deploy", "status", "job", "ps"} <= found.keys()
    assert all(command.name == name for name, command in found.items())
    assert {name for name, command in found.items() if command.hidden} == main.HINTS.keys()


@pytest.mark.parametrize(
    "words", [(), ("version", "-o", "yaml"), ("version", "x"), ("deploy",), ("job",), ("ps",), ("-o",)]
)
def test_whatever_has_to_be_parsed_or_explained_is_for_the_parser(words: tuple[str, ...]) -> None:
    assert main._without_parser(words) is None


def test_a_command_that_needs_no_parser_prints_as_it_is_told(capsys: pytest.CaptureFixture[str]) -> None:
    for words in (["version"], ["version", "-o", "json"], ["version", "--output", "json"]):
        called = main._without_parser(words)
        assert called is not None
        called()

    plain, *as_json = capsys.readouterr().out.splitlines()
    assert as_json == [f'{{"version": "{plain}"}}'] * 2


def test_an_interrupted_command_ends_as_others_do(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted() -> None:
        raise KeyboardInterrupt

    for words, module, name in ((["top"], services, "top"), (["version", "--output=json"], host, "version")):
        monkeypatch.setattr("sys.argv", ["swarmlet", *words])
        monkeypatch.setattr(module, name, interrupted)
        main._loaded.cache_clear()
        with pytest.raises(SystemExit, match="130"):
            main.main()
    main._loaded.cache_clear()


@pytest.mark.parametrize("words", ["version", "config example"])
def test_what_can_t_be_printed_fails_the_command_in_a_line(words: str) -> None:
    """A full disk, where the output goes to a file."""
    buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with Path("/dev/full").open("w") as full:
        program = [sys.executable, "-c", "from swarmlet.cli.main import main; main()", *words.split()]
        done = subprocess.run(program, stdout=full, stderr=subprocess.PIPE, text=True, env=buffered, check=False)

    assert (done.returncode, done.stderr) == (1, "swarmlet: [Errno 28] No space left on device\n")


@pytest.mark.parametrize(("word", "meant"), [("ps", "tasks"), ("up", "deploy"), ("down", "remove"), ("rm", "remove")])
def test_words_of_other_tools_lead_to_the_right_command(word: str, meant: str) -> None:
    done = CliRunner().invoke(main.app, [word, "--all"])

    assert (done.exit_code, f"swarmlet {meant}" in done.stderr) == (2, True)


def test_the_version_is_an_option_too() -> None:
    assert CliRunner().invoke(main.app, ["--version"]).stdout == f"{swarmlet.__version__}\n"


def test_who_asks_for_help_with_completion_gets_nothing_installed(tmp_path: Path) -> None:
    argv = [sys.executable, "-c", LOADED, "--install-completion", "--help"]
    done = subprocess.run(argv, env={**os.environ, "HOME": str(tmp_path)}, capture_output=True, text=True, check=True)

    assert "Usage" in done.stdout
    assert list(tmp_path.iterdir()) == []


def test_network_is_another_word_for_networks() -> None:
    result = CliRunner().invoke(main.app, ["network", "--help"])

    assert result.exit_code == 0
    assert "Which services find each other" in result.output


def test_a_command_that_ran_without_the_parser_ends_with_its_own_status(monkeypatch: pytest.MonkeyPatch) -> None:
    def failing() -> None:
        raise typer.Exit(3)

    monkeypatch.setattr("sys.argv", ["swarmlet", "version"])
    monkeypatch.setattr(host, "version", failing)
    with pytest.raises(SystemExit, match="3"):
        main.main()


@pytest.mark.parametrize(
    ("typed", "told"),
    [
        ("ps --help", "use `swarmlet tasks`"),
        ("update shop.web --limit-cpu 1", "use `swarmlet deploy"),
        ("compose check", "swarmlet: give a Compose file"),
    ],
)
def test_a_wrong_guess_is_told_what_to_type(typed: str, told: str) -> None:
    result = CliRunner().invoke(main.app, typed)

    assert result.exit_code == 2 and told in result.stderr
