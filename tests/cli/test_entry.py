"""An agent is started without what only other commands need, or the first deploy that it is sent."""

import subprocess
import sys
from pathlib import Path

import pytest

SEEN_BY_AN_AGENT = """
import sys
sys.argv = ["swarmlet", "agent", "--config", sys.argv[1]]
from swarmlet.cli import entry
try:
    entry.main()
finally:
    import swarmlet.agent.process
    print([name for name in UNUSED if sys.modules.get(name)])
"""
UNUSED = (
    "typer",
    "podman",
    "requests",
    "swarmlet.cli.main",
    "swarmlet.workloads.compose",
    "swarmlet.workloads.kubernetes",
    "yaml",
)


def swarmlet(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [str(Path(sys.executable).with_name("swarmlet")), *words], capture_output=True, text=True, check=False
    )


def test_an_agent_carries_nothing_that_it_does_not_use_yet(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", f"UNUSED = {UNUSED}{SEEN_BY_AN_AGENT}", str(tmp_path / "none.toml")],
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.stdout == "[]\n"
    assert done.returncode == 2 and "none.toml" in done.stderr


def test_a_command_ends_without_a_collection_of_all_that_it_loaded() -> None:
    last_of_all = "import atexit, gc; atexit.register(lambda: print(gc.get_freeze_count() > 0))"
    command = f"{last_of_all}; from swarmlet.cli.entry import main; main()"

    done = subprocess.run([sys.executable, "-c", command, "version"], capture_output=True, text=True, check=True)

    assert done.stdout.splitlines()[-1] == "True"


@pytest.mark.parametrize(
    ("words", "told"), [((), "--config"), (("--config",), "--config"), (("-c", "x.toml", "--sets", "a=b"), "--sets")]
)
def test_a_mistake_in_its_options_is_explained_as_for_any_command(words: tuple[str, ...], told: str) -> None:
    done = swarmlet("agent", *words)

    assert done.returncode == 2 and told in done.stderr
