"""Substitutes for the host paths that Compose files take for granted, but that a node with Podman may lack.

A substitute is mounted only if the path itself is missing. It gives a task no more than its policy has allowed.
"""

from pathlib import Path, PurePosixPath

from swarmlet._util import strict_paths
from swarmlet.model.spec import Mount
from swarmlet.node.runtime.lease_files import replace_file

ENGINE_SOCKETS = ("docker.sock", "podman.sock")
TIME_ZONE_NAME = "/etc/timezone"
"""Debian has not written it since version 13."""
LOCAL_TIME = Path("/etc/localtime")
OPTIONAL_DIRECTORIES = frozenset(
    {"/dev/disk", "/lib/modules", "/run/dbus", "/run/udev", "/sys/kernel/tracing", "/var/lib/docker", "/var/run/dbus"}
)
"""Programs look for the host's devices and daemons there, and do without. Docker mounts an empty directory too."""


def has_substitute(mount: Mount) -> bool:
    """Return whether a bind mount works on a node that lacks its source."""
    path = PurePosixPath(mount.source)
    is_optional = mount.read_only and str(path) in OPTIONAL_DIRECTORIES
    return is_optional or path.name in ENGINE_SOCKETS or str(path) == TIME_ZONE_NAME


def provide_substitute(mount: Mount, folder: Path, engine_socket: str) -> str:
    """Return the path to mount in place of a missing source that `has_substitute`. Blocks; raises `OSError`."""
    path = PurePosixPath(mount.source)
    # Podman's service also speaks Docker's API.
    if path.name in ENGINE_SOCKETS:
        return engine_socket
    folder.mkdir(exist_ok=True)
    folder.chmod(0o755)
    if str(path) == TIME_ZONE_NAME:
        # A task that may write its file must not change that of the others.
        file = folder / ("timezone" if mount.read_only else "timezone-writable")
        replace_file(file, f"{_read_zone_name()}\n".encode(), 0o644)
        return str(file)
    directory = folder / "empty"
    directory.mkdir(exist_ok=True)
    directory.chmod(0o755)
    return str(directory)


def _read_zone_name() -> str:
    """Return the zone that /etc/localtime links to. Without that link it is UTC, as localtime(5) says."""
    link = str(LOCAL_TIME.readlink()) if strict_paths.is_symlink(LOCAL_TIME) else ""
    return link.partition("zoneinfo/")[2] or "Etc/UTC"
