"""This host's need for a reboot, and the request for one. All functions block.

The agent never reboots a host itself. It creates a file, for which `swarmlet-reboot.path` starts a unit outside the
agent's sandbox. Only the agent that systemd runs as the host's service may create that file, so that a second agent on
the host, as in a test, cannot reboot it.
"""

import os
from contextlib import suppress
from pathlib import Path

from swarmlet.node.runtime.lease_files import BOOT_ID

REQUEST = Path("/run/swarmlet/reboot-request")
PATH_UNIT = Path("/etc/systemd/system/swarmlet-reboot.path")
START_TIME_FIELD = 19
"""The index of `starttime` in /proc/PID/stat, counted from the field after the command name."""


def find_reboot_reason(root: Path = Path("/")) -> str:
    """Return why the host needs a reboot, or "" if nothing says so."""
    # Ubuntu's packages leave this file, but Debian's do so only if unattended-upgrades is installed.
    if (root / "run/reboot-required").exists():
        return "updated packages require it"

    # Comparing versions instead would keep asking for reboots on a host whose boot loader is set to an older kernel.
    statistics = (root / "proc/stat").read_text()
    booted_at = int(statistics.partition("\nbtime ")[2].split()[0])
    for kernel in root.glob("boot/vmlinu[xz]-*"):
        with suppress(FileNotFoundError):  # a package manager is replacing it
            # A package keeps its files' modification times, so only the change time tells when it was installed.
            if kernel.stat().st_ctime > booted_at:
                return "a kernel was installed since the last boot"
    return ""


def find_reboot_obstacle() -> str:
    """Return why this agent cannot have its host rebooted, or "" if it can."""
    # systemd sets this variable to the directory that it has created for the service.
    if os.environ.get("RUNTIME_DIRECTORY") != str(REQUEST.parent):
        return "its agent is not a system service of systemd: drain it and reboot it by hand"
    if not PATH_UNIT.is_file():
        return f"its unit {PATH_UNIT.name} is missing or masked: drain it and reboot it by hand"
    return ""


def read_boot_id() -> str:
    """Return a text that changes with each boot of the host, and at no other time."""
    # A host that is a system container reboots without its kernel, but gets a new init process.
    init_fields = Path("/proc/1/stat").read_text().rpartition(")")[2].split()
    return f"{BOOT_ID.read_text().strip()}-{init_fields[START_TIME_FIELD]}"


def set_reboot_request(is_requested: bool) -> None:
    """Ask systemd to reboot the host, or withdraw a request that it has not taken. Raises `OSError`."""
    if find_reboot_obstacle():
        return
    if is_requested:
        REQUEST.touch()
    else:
        REQUEST.unlink(missing_ok=True)
