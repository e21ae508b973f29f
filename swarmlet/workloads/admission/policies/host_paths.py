"""The host path prefixes that an administrator has allowed for a stack.

A prefix must not open anything outside it:

- A path is compared by whole components, and one with `..` is never inside a prefix.
- A task can create symbolic links in a directory that it writes, at any moment, so admission cannot rule them out. The
  node opens such a path without following links, and mounts what it has opened (`features.volumes.mounts.staging`).
"""

import re
from collections.abc import Iterable
from pathlib import PurePosixPath

from swarmlet.model.spec import SYSTEM_PATH_PATTERN, Mount, MountKind

HOST_PATHS = "host-paths"
CLOCK_FILES = frozenset({"/etc/localtime", "/etc/timezone"})
"""The host's time zone files. Every policy allows mounting them read-only."""
_HOST_CONTROL_PATTERN = re.compile(
    r"/(home|root|var|var/lib)$|/(boot|etc|s?bin|lib(64)?|var/lib/(containers|docker|swarmlet[^/]*))(/|$)"
)
"""Directories through which a task could take over the host: its programs, configuration and engine data."""
_PLAIN_BIND_OPTIONS = frozenset({"bind", "rbind", "ro", "rw"})


def bound_path_of(mount: Mount) -> str:
    """Return the normalized host path that a mount binds, for comparison with a stack's allowed paths.

    The result is empty if the mount binds no host path, or does so in a way that an allowed path must not cover.
    """
    if mount.kind is MountKind.BIND:
        return normalize_host_path(mount.source)

    # A volume can bind a host path too, through its driver options.
    options = mount.driver_options
    flags = set(options.get("o", "").split(","))
    is_bind = "bind" in flags or "rbind" in flags
    has_plain_bind_flags = is_bind and flags.issubset(_PLAIN_BIND_OPTIONS)
    if has_plain_bind_flags and options.get("type", "none") in ("none", "bind"):
        return normalize_host_path(options.get("device", ""))
    return ""


def is_data_path(path: str) -> bool:
    """Return whether a normalized host path looks like application data rather than the host's own files.

    A refusal suggests allowing a path permanently only if it is application data.
    """
    return path != "" and not SYSTEM_PATH_PATTERN.match(path) and not _HOST_CONTROL_PATTERN.match(path)


def normalize_host_path(path: str) -> str:
    """Return an absolute path without redundant separators, or "" if it is relative, has `..` or is the root."""
    parts = [part for part in path.split("/") if part not in ("", ".")]
    if not path.startswith("/") or not parts or ".." in parts:
        return ""
    return "/" + "/".join(parts)


def find_outermost_prefix(prefixes: Iterable[str], path: str) -> str:
    """Return the shortest prefix that is the normalized path or one of its parents, or ""."""
    if not path:
        return ""
    enclosing_prefixes = filter(PurePosixPath(path).is_relative_to, prefixes)
    return min(enclosing_prefixes, key=len, default="")
