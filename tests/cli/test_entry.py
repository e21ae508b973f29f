"""Starting the command: which modules it loads, and how it exits."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from swarmlet.main.cli import MODULES
from swarmlet.main.features import FEATURES

PRINT_LOADED = """
import sys
from swarmlet.main import entry
try:
    entry.main()
finally:
    print(*sys.modules)
"""
COMMANDS = {*MODULES.values(), *(module for feature in FEATURES for module in feature.subcommands.values())}


def loaded_by(*arguments: str) -> tuple[set[str], subprocess.CompletedProcess[str]]:
    done = subprocess.run([sys.executable, "-c", PRINT_LOADED, *arguments], capture_output=True, text=True, check=False)
    return set(done.stdout.splitlines()[-1].split()), done


def test_the_agent_loads_no_other_command_and_no_compose_parser(tmp_path: Path) -> None:
    # The file is valid, so the agent is imported. It then exits, because the address is not this host's.
    config = tmp_path / "node.toml"
    config.write_text(f'name = "n"\naddress = "192.0.2.1:8421"\ndata_dir = "{tmp_path}/data"\nbootstrap = true\n')

    loaded, done = loaded_by("agent", "--config", str(config))

    assert done.returncode == 2 and "node.toml" in done.stderr
    assert "swarmlet.main.agent_process" in loaded
    assert loaded & COMMANDS == {MODULES["agent"]}
    assert not loaded & {
        "typer.rich_utils",
        "rich.console",
        "podman",
        "requests",
        "swarmlet.compose",
        "swarmlet.features.kubernetes.core",
        "yaml",
    }


def test_status_loads_only_its_own_command_and_the_client() -> None:
    loaded, done = loaded_by("status", "--context", "nowhere")

    assert "context 'nowhere' not found" in done.stderr
    assert loaded & COMMANDS == {MODULES["status"]}
    assert not loaded & {"aiohttp", "cryptography", "rich", "swarmlet.compose", "yaml"}


def test_the_version_loads_no_command() -> None:
    loaded, _ = loaded_by("--version")

    assert not loaded & COMMANDS
    assert not loaded & {"pydantic", "rich", "swarmlet.client"}


def test_a_character_that_the_locale_lacks_is_printed_as_an_escape() -> None:
    program = f"{PRINT_LOADED}    print(chr(0x20AC))"
    environment = {**os.environ, "PYTHONIOENCODING": "latin-1"}

    output = subprocess.check_output([sys.executable, "-c", program, "--version"], env=environment)

    assert output.endswith(b"\\u20ac\n")


def test_a_command_exits_without_a_final_garbage_collection() -> None:
    last_of_all = "import atexit, gc; atexit.register(lambda: print(gc.get_freeze_count() > 0))"
    command = f"{last_of_all}; from swarmlet.main.entry import main; main()"

    done = subprocess.run([sys.executable, "-c", command, "--version"], capture_output=True, text=True, check=True)

    assert done.stdout.splitlines()[-1] == "True"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ((), "--config"),
        (("--config",), "--config"),
        (("-c", "x.toml", "--sets", "a=b"), "--sets"),
        (("-c", "x.toml", "check-config", "y.toml"), "after 'check-config'"),
    ],
)
def test_a_mistake_in_the_agent_s_options_is_a_usage_error(words: tuple[str, ...], message: str) -> None:
    _, done = loaded_by("agent", *words)

    assert done.returncode == 2 and message in done.stderr
