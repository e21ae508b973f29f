"""Write this release's systemd units into a directory, for the previous release's guard: `python -m … DIRECTORY`.

The guard runs this while it stages the release, so a failure refuses the upgrade before the host has changed.
"""

import sys
from pathlib import Path

from swarmlet.errors import SwarmletError
from swarmlet.features.machines.install.service import write_release_units
from swarmlet.features.machines.release import layout
from swarmlet.features.machines.upgrade import joint_restart
from swarmlet.migrations import directory
from swarmlet.node.config.planned import default_config_path


def main(units: Path) -> None:
    """Write the units. Raises `SwarmletError` if this release cannot run with the host's configuration."""
    # Take the volumes directory from the installed socket unit. The node's configuration is not trusted here, because
    # the sandboxed agent can write it.
    socket_unit = (layout.SYSTEM_UNITS / "swarmlet-volumes.socket").read_text()
    _, _, after_key = socket_unit.partition("\nListenSequentialPacket=")
    socket_path = Path(after_key.splitlines()[0].replace("%%", "%"))  # systemd writes a literal % as %%
    volumes_directory = socket_path.parent
    write_release_units(volumes_directory, units)

    if directory.is_pending(directory.load_config(default_config_path()).data_dir):
        joint_restart.add_units(units)


if __name__ == "__main__":
    try:
        main(Path(sys.argv[1]))
    except SwarmletError as error:
        sys.exit(str(error))
