"""The root command: its size, its options, and how it handles errors."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

import swarmlet
from swarmlet.main import cli as main

RUN_MAIN = sys.executable, "-c", "from swarmlet.main.cli import main; main()"


def test_each_top_level_command_is_in_the_module_that_its_feature_names() -> None:
    assert all(main.load_command(name).name == name for name in main.COMMANDS)


def test_the_version_is_an_option() -> None:
    assert CliRunner().invoke(main.app, ["--version"]).stdout == f"{swarmlet.__version__}\n"


@pytest.mark.parametrize(
    ("typed", "suggested"), [("machines", "machine"), ("jobs", "job"), ("log", "logs"), ("machine list", "ls")]
)
def test_a_near_miss_gets_a_suggestion(typed: str, suggested: str) -> None:
    done = CliRunner().invoke(main.app, typed)

    assert done.exit_code == 2 and f"'{suggested}'" in done.stderr.partition("Did you mean")[2]


def test_an_interrupted_command_exits_with_130() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        env = {**os.environ, "SWARMLET_ADDR": f"127.0.0.1:{silent.getsockname()[1]}"}
        silent.settimeout(120)
        with subprocess.Popen([*RUN_MAIN, "status"], env=env, stderr=subprocess.PIPE) as command, silent.accept()[0]:
            command.send_signal(signal.SIGINT)

            assert (command.communicate(timeout=120)[1].strip(), command.returncode) == (b"", 130)


@pytest.mark.parametrize("words", ["--version", "agent example-config"])
def test_output_to_a_full_disk_fails_with_one_line(words: str) -> None:
    buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with Path("/dev/full").open("w") as full:
        argv = [*RUN_MAIN, *words.split()]
        done = subprocess.run(argv, stdout=full, stderr=subprocess.PIPE, text=True, env=buffered, check=False)

    assert (done.returncode, done.stderr) == (1, "swarmlet: [Errno 28] No space left on device\n")


def test_help_for_completion_installs_nothing(tmp_path: Path) -> None:
    argv = [*RUN_MAIN, "--install-completion", "--help"]
    done = subprocess.run(argv, env={**os.environ, "HOME": str(tmp_path)}, capture_output=True, text=True, check=True)

    assert "Usage" in done.stdout
    assert list(tmp_path.iterdir()) == []
