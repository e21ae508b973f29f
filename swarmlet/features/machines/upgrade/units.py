"""Write this release's systemd units into a directory, for the previous release's guard: `python -m … DIRECTORY`."""

import sys
from pathlib import Path

from swarmlet.features.machines.install.service import write_release_units
from swarmlet.features.machines.release import layout

if __name__ == "__main__":
    # Take the volumes directory from the installed socket unit. The node's configuration is not trusted here, because
    # the sandboxed agent can write it.
    socket_unit = (layout.SYSTEM_UNITS / "swarmlet-volumes.socket").read_text()
    _, _, after_key = socket_unit.partition("\nListenSequentialPacket=")
    socket_path = Path(after_key.splitlines()[0].replace("%%", "%"))  # systemd writes a literal % as %%
    volumes_directory = socket_path.parent
    write_release_units(volumes_directory, Path(sys.argv[1]))
