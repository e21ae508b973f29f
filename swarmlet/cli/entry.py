"""The way into the `swarmlet` command.

An agent lives for months. So it is started from here, without the libraries that only the other commands need: they
would be 4 MB of its memory. Whatever is more than `agent --config FILE` with settings (a mistake, `--help`) is for the
command tree to explain.
"""

import atexit
import gc
import sys
from collections.abc import Sequence
from pathlib import Path

FAILURE_STATUS, USAGE_STATUS = 1, 2
COLLECT_AFTER = 200_000
"""Allocations between two collections of garbage, instead of 700. Loading makes hardly any, and to look at all that is
there again and again would be a fifth of an agent's start. An agent sets its own figure afterwards."""


def main() -> None:
    load_quickly()
    if sys.argv[1:2] == ["agent"] and (given := _agent_options(sys.argv[2:])) is not None:
        sys.exit(run(*given))
    from swarmlet.cli.main import main as any_command

    any_command()


def load_quickly() -> None:
    """Before the first import of a library."""
    gc.set_threshold(COLLECT_AFTER)
    # Python collects all garbage once more as it ends, which would be a fifth of a short command's time.
    atexit.register(gc.freeze)


def run(config: Path, settings: Sequence[str]) -> int:
    """This host's agent, until it is told to stop; the process's exit status."""
    from swarmlet.agent.process import run_agent
    from swarmlet.node.config import Config, ConfigError

    try:
        return run_agent(Config.load(config, settings))
    except ConfigError as error:
        sys.stderr.write(f"swarmlet: {error}\n")
        return USAGE_STATUS


def _agent_options(words: Sequence[str]) -> tuple[Path, list[str]] | None:
    """The file and the settings; None where the words are not simply those of an agent's start."""
    words = [part for word in words for part in (word.split("=", 1) if word.startswith("--") else [word])]
    config: Path | None = None
    settings: list[str] = []
    for option, value in zip(words[::2], words[1::2], strict=False):
        if option in ("--config", "-c"):
            config = Path(value)
        elif option == "--set":
            settings.append(value)
        else:
            return None
    return None if config is None or len(words) % 2 else (config, settings)
