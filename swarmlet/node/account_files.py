"""Tell whether a container's changes to /etc/passwd and its companions only repeat what its service declares.

Many entry points give an account the id in `PUID`, or name the numeric user that they run as. They do so again in a
replacement, so these changes are no loss. Any other change may be a person's, such as a password, a shell, a member of
a group or an account with another id, and then all of these files count.

The content decides, and not the time of the change: an entry point rewrites the files at each start, together with the
accounts that a person has added. A removed container's files are saved in either case (`saved_files`).
"""

import os
import re
import stat
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from swarmlet.node.container_files import ContainerFiles, LayerFile, WritableLayer, measure_layer

FILE_BYTES_MAX = 256 << 10
ID_VARIABLE = re.compile(r"(?:\w+_)?(?:P?[UG]ID|(?:USER|GROUP)_?ID)=([0-9]+)")
NO_PASSWORD = re.compile(r"x|[!*]+")
"""An empty field is not among these, since it lets anyone log in."""


class AccountTable(NamedTuple):
    """A file in /etc whose lines begin with `NAME:PASSWORD:`."""

    name: str
    id_columns: tuple[int, ...]
    """The first has the entry's own id."""
    password_file: str


TABLES = (AccountTable("passwd", (2, 3), "shadow"), AccountTable("group", (2,), "gshadow"))
ACCOUNT_PATHS = (
    *("/etc/passwd", "/etc/shadow", "/etc/group", "/etc/gshadow"),
    *("/etc/passwd-", "/etc/shadow-", "/etc/group-", "/etc/gshadow-", "/etc/.pwd.lock"),
)
"""The tables, and the backups and the lock that the programs which edit them leave behind."""

Entry = tuple[str, ...]


class _Changes(NamedTuple):
    """The lines by which a container's file differs from its image's."""

    added: set[Entry]
    removed: set[Entry]


def list_declared_ids(user: str, environment: Iterable[str]) -> frozenset[str]:
    """Return the user and group ids in a container's `USER[:GROUP]` and in its `NAME=VALUE` variables."""
    ids = {part for part in user.split(":") if part.isdecimal()}
    for variable in environment:
        if match := ID_VARIABLE.fullmatch(variable):
            ids.add(match[1])
    return frozenset(ids)


def measure_lost_files(layer: WritableLayer) -> ContainerFiles:
    """Count the files of a writable layer that a replacement would not write again. Blocks, and never raises."""
    try:
        is_repeated = bool(layer.declared_ids) and all(_is_declared(layer, table) for table in TABLES)
    except OSError:
        is_repeated = False
    return measure_layer(layer, ACCOUNT_PATHS if is_repeated else ())


def _is_declared(layer: WritableLayer, table: AccountTable) -> bool:
    """Return whether all changes to a table and to its passwords only apply declared ids. Raises `OSError`."""
    changes = _read_changes(layer, table.name)
    old_entries = {entry[0]: entry for entry in changes.removed}
    added_names = {entry[0] for entry in changes.added}
    if not old_entries.keys() <= added_names:
        return False

    new_ids = []
    for entry in changes.added:
        if len(entry) <= max(table.id_columns):
            return False
        if entry[0] in old_entries:
            if not _differs_only_in_ids(old_entries[entry[0]], entry, table, layer.declared_ids):
                return False
        elif entry[table.id_columns[0]] not in layer.declared_ids or not _has_no_password(entry):
            return False
        new_ids.append(entry[table.id_columns[0]])
    # An entry point needs one account for an id, so a second one is somebody else's.
    if len(set(new_ids)) < len(new_ids):
        return False

    passwords = _read_changes(layer, table.password_file)
    return not passwords.removed and all(
        entry[0] in added_names and _has_no_password(entry) for entry in passwords.added
    )


def _differs_only_in_ids(old: Entry, new: Entry, table: AccountTable, declared_ids: Collection[str]) -> bool:
    if len(old) != len(new):
        return False
    changed_columns = [column for column, value in enumerate(new) if value != old[column]]
    return all(column in table.id_columns and new[column] in declared_ids for column in changed_columns)


def _has_no_password(entry: Entry) -> bool:
    return len(entry) > 1 and NO_PASSWORD.fullmatch(entry[1]) is not None


def _read_changes(layer: WritableLayer, name: str) -> _Changes:
    own_entries = _read_entries([layer.directory] if layer.directory else [], name)
    if own_entries is None:
        return _Changes(set(), set())
    image_entries = _read_entries(layer.image_directories, name) or set()
    return _Changes(added=own_entries - image_entries, removed=image_entries - own_entries)


def _read_entries(directories: Sequence[Path], name: str) -> set[Entry] | None:
    """Return the lines of /etc/NAME in the first layer that has it, or None. Raises `OSError`, also for a link."""
    for directory in directories:
        try:
            etc_fd = os.open(directory / "etc", os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        except FileNotFoundError:
            continue
        try:
            status = os.stat(name, dir_fd=etc_fd, follow_symlinks=False)
            if not stat.S_ISREG(status.st_mode):
                raise OSError(f"/etc/{name} is not a regular file")
            with LayerFile(f"/etc/{name}", status, etc_fd).open() as file:
                content = file.read(FILE_BYTES_MAX + 1)
        except FileNotFoundError:
            continue
        finally:
            os.close(etc_fd)
        if len(content) > FILE_BYTES_MAX:
            raise OSError(f"/etc/{name} is too large")
        lines = os.fsdecode(content).split("\n")
        return {tuple(line.split(":")) for line in lines if line}
    return None
