"""Finds the documented names that are gone, and that the changelog's table does not list."""

import re
from collections.abc import Set

from recordings import RECORDINGS, ROOT
from recordings.surface import Name, parse_names

CHANGELOG = ROOT / "CHANGELOG.md"
LATER_SURFACE = RECORDINGS / "later-surface.tsv"
"""The names that were added since the newest version. A new command is no reason for a version."""


def load_recorded_names() -> set[Name]:
    """Return all names that were ever documented."""
    names = set[Name]()
    for file in (*RECORDINGS.glob("*/surface.tsv"), LATER_SURFACE):
        names |= parse_names(file.read_text())
    return names


def list_entries(changelog: str) -> set[str]:
    """Return the quoted names in the first column of the changelog's first table, if their row has a replacement."""
    table = re.search(r"(?m)(^\|.*\n)+", changelog)
    entries = set()
    for line in table[0].splitlines() if table else ():
        _, removed, replacement, *_ = line.split("|")
        if replacement.strip():
            entries.update(re.findall(r"`([^`]+)`", removed))
    return entries


def find_unlisted_removals(recorded: Set[Name], present: Set[Name], entries: Set[str]) -> list[Name]:
    """Return the removed names without an entry. That of a command covers its options, and a key's its children."""
    unlisted = []
    for name in sorted(recorded - present):
        if entries.isdisjoint([name.text, *_list_removed_parents(name, present)]):
            unlisted.append(name)
    return unlisted


def _list_removed_parents(name: Name, present: Set[Name]) -> list[str]:
    if name.kind == "option":
        command = name.text.rpartition(" ")[0]
        return [] if Name("command", command) in present else [command]
    if name.kind == "compose":
        parents = [name.text[: separator.start()] for separator in re.finditer(r"\.|\[\]", name.text)]
        return [parent for parent in parents if Name("compose", parent) not in present]
    return []
