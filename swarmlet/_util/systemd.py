"""Queries to the systemd that manages this process: the system's for root, and otherwise the user's.

On a host without systemd, or if it does not respond in time, each query returns False.
"""

import asyncio
import os
from pathlib import Path

from swarmlet._util.child_process import run_child

QUERY_TIMEOUT_S = 5.0
BOOTED_WITH_SYSTEMD = Path("/run/systemd/system")
JOURNAL_SOCKET = Path("/run/systemd/journal/socket")
UNIT_OUT_OF_MEMORY = "MESSAGE_ID=fe6faa94e7774663a0da52717891d8ef"
"""SD_MESSAGE_UNIT_OUT_OF_MEMORY in sd-messages.h."""


async def is_shutting_down() -> bool:
    """Return whether systemd is stopping all units, for a reboot or poweroff."""
    if not await asyncio.to_thread(BOOTED_WITH_SYSTEMD.is_dir):
        return False
    manager_option = "--system" if os.geteuid() == 0 else "--user"
    return await _output_of("systemctl", "is-system-running", manager_option) == "stopping"


async def has_logged_oom_kill(unit: str, since: float) -> bool:
    """Return whether systemd has logged an OOM kill in a unit since a Unix time."""
    if not await asyncio.to_thread(JOURNAL_SOCKET.exists):
        return False
    unit_field = "UNIT" if os.geteuid() == 0 else "USER_UNIT"
    match = f"{unit_field}={unit}"
    query = ("journalctl", "--quiet", "--output=cat", f"--since=@{since:.6f}", UNIT_OUT_OF_MEMORY, match)
    if await _output_of(*query):
        return True
    await _output_of("journalctl", "--sync")  # journald may not have written the entry yet
    return bool(await _output_of(*query))


async def _output_of(*argv: str) -> str:
    """Run a program and return its output, or "" if it can't be run or times out."""
    try:
        _, output = await run_child(argv, QUERY_TIMEOUT_S)
    except OSError:
        return ""
    return output.strip()
