"""Finds where a stack's stored files name the version of an image, and writes another version there.

Only the characters of the version change, so comments and layout stay. The caller parses the result again, and
verifies that it names the intended images.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from swarmlet.errors import SwarmletError
from swarmlet.model.image_reference import ImageReference
from swarmlet.model.updates import TextPlace

_SCALAR = re.compile(r"""(?:[&!]\S+\s+)*["']?(?P<value>(?:\$\{(?:[^{}]|\{[^{}]*\})*\}|[\w./:@$-])+)""")
"""Matches a YAML scalar that names an image, after any anchor or tag. It may have variables, with nested defaults."""
_REFERENCE = re.compile(r"\$\{?(?P<name>[A-Za-z_]\w*)(?::?-(?P<default>[^${}]*))?")


class NotEditable(SwarmletError):
    """The stored files do not name an image's version in a way that can be changed."""


class VersionPlace(NamedTuple):
    """The text that names an image's version: the value of a variable, or else a scalar in a file."""

    text: str
    variable: str = ""
    file: str = ""
    line: int = 0
    offset: int = 0
    """The position of `text` in the file, in characters."""


class Edit(NamedTuple):
    """The replacement of a version's text."""

    place: VersionPlace
    text: str

    def describe(self) -> str:
        """Return the change that a person would make."""
        if self.place.variable:
            return f"{self.place.variable}={self.text}"
        return f"{self.place.file}:{self.place.line}: image: {self.text}"


def find_version_place(
    files: Mapping[str, str], variables: Mapping[str, str], place: TextPlace, tag: str
) -> VersionPlace | None:
    """Return where the tag of the `image` at a place is named, or None if that text cannot be found."""
    content = files.get(place.file, "")
    line_start = sum(map(len, content.splitlines(keepends=True)[: place.line - 1]))
    scalar = _SCALAR.match(content, line_start + place.column - 1)
    if scalar is None:
        return None
    for reference in _REFERENCE.finditer(scalar["value"]):
        value = variables.get(reference["name"]) or reference["default"] or ""
        if _has_version(value, tag):
            return VersionPlace(value, variable=reference["name"])
    return VersionPlace(scalar["value"], file=place.file, line=place.line, offset=scalar.start("value"))


def plan_edit(place: VersionPlace, old: ImageReference, new: ImageReference) -> Edit | None:
    """Return the edit that makes a place name another image, or None if it needs none. Raises `NotEditable`."""
    name, separator, digest = place.text.partition("@")
    if new.tag != old.tag:
        name = _replace_version(name, old.tag, new.tag)
    text = name + separator + digest.replace(old.digest, new.digest)
    return Edit(place, text) if text != place.text else None


def apply_edits(files: Mapping[str, str], edits: set[Edit]) -> dict[str, str]:
    """Return the files with the edits of their scalars."""
    edited_files = dict(files)
    # Later places come first, so that an edit of another length moves none that is still to be made.
    for edit in sorted(edits, key=lambda edit: edit.place.offset, reverse=True):
        place = edit.place
        if place.file:
            content = edited_files[place.file]
            edited_files[place.file] = content[: place.offset] + edit.text + content[place.offset + len(place.text) :]
    return edited_files


def _has_version(value: str, tag: str) -> bool:
    """Return whether a variable's value has the part of a tag that begins its version, and not just its variant."""
    part = value.partition("@")[0].rpartition(":")[2]
    if not part or part not in tag:
        return False
    first_digit = re.search(r"\d", tag)
    start = tag.index(part)
    return start <= first_digit.start() < start + len(part) if first_digit else start == 0


def _replace_version(name: str, old_tag: str, new_tag: str) -> str:
    """Replace a tag, or the part of it that a text has. Raises `NotEditable` if the rest would have to change too."""
    repository, colon, written_tag = _split_tag(name)
    # In a file, the rest of the tag may be a variable, as in `16-${VARIANT}`.
    part, dollar, variables = written_tag.partition("$")
    before, found, after = old_tag.partition(part) if part else ("", "", "")
    if not (found and new_tag.startswith(before) and new_tag.endswith(after)):
        raise NotEditable(f"the stored files do not name its version {old_tag} in one place")
    new_part = new_tag[len(before) : len(new_tag) - len(after)]
    return repository + colon + new_part + dollar + variables


def _split_tag(name: str) -> tuple[str, str, str]:
    """Split a text at the colon before its tag, which is the last one outside variables."""
    masked = re.sub(r"\$\{.*?\}", lambda variable: "$" * len(variable[0]), name)
    index = masked.rfind(":")
    return (name[:index], ":", name[index + 1 :]) if index >= 0 else ("", "", name)
