"""The devices that a task needs, and those that a node has. No I/O.

A plan must know a node's devices before any service asks for them. So each node lists /dev in its `HostPathReport`.
A path with a slash at its end marks a directory whose entries are all in that report. Only below such a directory can
a device be known to be missing. Any other is unknown, as are all devices of a node that has not reported.
"""

import re
from collections.abc import Collection, Iterable
from posixpath import normpath

from swarmlet.model.spec import MountKind, TaskTemplate

LISTED_DIRECTORIES = (
    *("/dev", "/dev/dri", "/dev/net", "/dev/serial", "/dev/serial/by-id", "/dev/dvb", "/dev/vfio", "/dev/accel"),
    *("/dev/snd", "/dev/input", "/dev/input/by-id", "/dev/disk/by-id"),
)
"""The directories that nodes list, in this order until `LISTED_PATHS_MAX` is reached."""
LISTED_PATHS_MAX = 256
"""Every member receives each node's report, which this keeps to a few kilobytes."""
UNLISTED_PATTERN = re.compile(r"/dev/(tty|vcs[au]?|loop|ram|nbd|dm-)\d*$")
"""Consoles and virtual disks, which are many, and come and go."""


def list_required_devices(template: TaskTemplate) -> dict[str, str]:
    """Return the paths below /dev without which a task cannot start, each with the Compose key that names it."""
    keys_by_path = {}
    for mount in template.mounts:
        if mount.kind is MountKind.BIND and mount.source.startswith("/dev/") and not mount.has_substitute:
            keys_by_path[normpath(mount.source)] = f"volumes.{mount.target}"
    for device in template.options.devices:
        if device.source.startswith("/dev/"):
            keys_by_path[device.source] = "devices"
    return keys_by_path


def list_missing_devices(paths: Iterable[str], reported_paths: Collection[str]) -> list[str]:
    """Return the devices that a node's report shows to be missing."""
    return [path for path in paths if _is_missing(path, reported_paths)]


def _is_missing(path: str, reported_paths: Collection[str]) -> bool:
    """Return whether a listed directory lacks the device, or one of the directories that lead to it."""
    directory = "/"
    for name in path.split("/")[1:]:
        entry = directory + name
        if directory in reported_paths and entry not in reported_paths and not UNLISTED_PATTERN.match(entry):
            return True
        directory = f"{entry}/"
    return False
