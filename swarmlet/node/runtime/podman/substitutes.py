"""Substitutes for the host paths that Compose files take for granted, but that a node with Podman may lack.

A substitute is mounted only if the path itself is missing. It gives a task no more than its policy has allowed.
"""

from pathlib import Path, PurePosixPath

from swarmlet._util import strict_paths
from swarmlet.model.spec import ENGINE_SOCKETS, TIME_ZONE_NAME, Mount
from swarmlet.node.runtime.lease_files import replace_file

LOCAL_TIME = Path("/etc/localtime")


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
