"""The paths of an installation, as `install.sh` creates them.

    /opt/swarmlet/releases/ID/    a virtual environment, with the release's `release.json` and `install.sh`
    /opt/swarmlet/current         a link to the release that new processes start from
    /opt/swarmlet/previous        a link to the release that was current before
    /opt/swarmlet/fallback        a link to the old release while an upgrade is on trial (`upgrade.guard`)
    /opt/swarmlet/unsupported-os  exists if the operator has allowed an unsupported system
    /usr/local/bin/swarmlet       a link to current/bin/swarmlet

A release's `bin/swarmlet` and `bin/python` start the interpreter by its path under `releases/`. A process that was
started through `current` therefore keeps importing from its own release after the link changes.
"""

import sys
from pathlib import Path

ROOT = Path("/opt/swarmlet")
RELEASES = ROOT / "releases"
CURRENT = ROOT / "current"
PREVIOUS = ROOT / "previous"
UNSUPPORTED_OS = ROOT / "unsupported-os"
COMMAND = Path("/usr/local/bin/swarmlet")
SYSTEM_UNITS = Path("/etc/systemd/system")
PACKAGED_ARCHIVE = Path("/usr/lib/swarmlet")
"""The unpacked archive that the .deb contains."""


def running_release_id() -> str | None:
    """Return the ID of the release that this process runs, or None if `install.sh` did not install it."""
    prefix = Path(sys.prefix)
    return prefix.name if prefix.parent == RELEASES else None
