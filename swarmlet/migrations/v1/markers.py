"""Rename the snapshots in the markers of a host's volumes.

A snapshot's name is only in its marker, for plain and btrfs trees alike, so no file of a volume is touched.
"""

import errno
import json
from pathlib import Path
from typing import Any

import structlog

from swarmlet._util import strict_paths
from swarmlet._util.atomic_file import write_atomically
from swarmlet.model.snapshot_names import SnapshotKind, SnapshotName, parse_snapshot_name

OLD_DEPLOY_SNAPSHOT_PREFIX = "before-revision-"
USER_SNAPSHOT_PREFIX = "before_deployment-"
"""Replaces the present prefix in a name that a user chose. Such a snapshot would otherwise expire."""
MARKER_NAME = "marker.json"
RESERVE_NAME = "marker.reserve"
LATER_FIELD = "is_mirror"
"""A field that every later version writes for every tree, so it shows that a marker has been converted."""

log = structlog.get_logger()


def convert_snapshot_name(name: str) -> str:
    """Return the present name of one of version 1's snapshots."""
    if name.startswith(OLD_DEPLOY_SNAPSHOT_PREFIX):
        return str(SnapshotName(SnapshotKind.DEPLOY, name.removeprefix(OLD_DEPLOY_SNAPSHOT_PREFIX)))
    kind, suffix = parse_snapshot_name(name)
    return USER_SNAPSHOT_PREFIX + suffix if kind is SnapshotKind.DEPLOY else name


def convert_markers(volumes_dir: Path) -> None:
    """Convert the marker of every volume. A damaged one is left for the agent to report. Raises `OSError`."""
    if not strict_paths.is_dir(volumes_dir):
        return
    for directory in sorted(volumes_dir.iterdir()):
        # The names with a dot are the pool and the helper's files, and the agent may be unable to read `lost+found`.
        is_volume = "." not in directory.name and directory.name != "lost+found"
        if is_volume and strict_paths.is_dir(directory):
            _convert_marker(directory / MARKER_NAME)


def _convert_marker(path: Path) -> None:
    try:
        marker = json.loads(path.read_bytes())
        trees = marker["trees"]
        is_converted = any(LATER_FIELD in tree for tree in trees)
        if is_converted or not _rename_snapshots(trees):
            return
    except (FileNotFoundError, ValueError, KeyError, TypeError, AttributeError):
        return

    for tree in trees:
        tree[LATER_FIELD] = False
    content = json.dumps(marker, indent=1).encode()
    try:
        write_atomically(path, content)
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        # The reserve exists to make room for a marker, and the agent replaces it.
        (path.parents[1] / RESERVE_NAME).unlink(missing_ok=True)
        write_atomically(path, content)


def _rename_snapshots(trees: list[dict[str, Any]]) -> bool:
    """Give the snapshots among a marker's trees their present names, and return whether any has changed."""
    snapshots = [tree for tree in trees if tree["kind"] == "snapshot"]
    old_names = {tree["name"] for tree in snapshots}
    has_renamed = False
    for tree in snapshots:
        name = convert_snapshot_name(tree["name"])
        if name == tree["name"]:
            continue
        if name.startswith(USER_SNAPSHOT_PREFIX):
            if name in old_names:
                name = USER_SNAPSHOT_PREFIX + tree["directory"]
            log.info("snapshot_renamed", old_name=tree["name"], name=name, reason="its prefix is now reserved")
        tree["name"] = name
        has_renamed = True
    return has_renamed
