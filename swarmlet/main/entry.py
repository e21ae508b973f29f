"""The entry point of the `swarmlet` command."""

import atexit
import gc
import io
import sys

STARTUP_GC_THRESHOLD = 200_000
"""Allocations between garbage collections (Python's default is 700). Imports create many objects but little garbage.
The agent sets its own threshold once it has started."""


def main() -> None:
    """Tune the garbage collector for a short-lived process, then import and run the command."""
    gc.set_threshold(STARTUP_GC_THRESHOLD)
    atexit.register(gc.freeze)  # the final collection at exit would take a fifth of a short command's time
    if sys.argv[1:] == ["dial-stdio"]:  # runs for every request over ssh, so it must not load the command tree
        from swarmlet.api.relay import run_relay

        run_relay()
        return
    from swarmlet.main.cli import main as run_command

    # Logs can hold any character, and the locale's encoding may lack it. Standard error does the same by default.
    if isinstance(sys.stdout, io.TextIOWrapper) and (sys.stdout.errors == "strict" or sys.stdout.encoding != "utf-8"):
        sys.stdout.reconfigure(errors="backslashreplace")
    run_command()
