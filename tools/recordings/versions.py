"""The versions of the formats. The table in docs/reference/compatibility.md is their only list."""

import hashlib
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from recordings import RECORDINGS, ROOT
from recordings.schema import Row, find_breaks, list_changes, parse_rows, select_formats
from swarmlet.model.releases.versions import VersionedFeature

VERSIONS_PAGE = ROOT / "docs/reference/compatibility.md"
CHECKSUMS = RECORDINGS / "SHA256SUMS"
DRAFT = "draft"
"""Stands for the commit of the newest version until that commit exists."""
_TABLE_ROW = re.compile(rf"(?m)^\| (\d+) \| ([0-9a-f]{{8,40}}|{DRAFT}) \| (\d+) \|")


class Version(NamedTuple):
    number: int
    commit: str
    level: int
    rows: Mapping[str, Row]
    """Its recorded schema. Empty for a draft that is not recorded yet."""
    has_migration: bool
    """Whether `swarmlet.migrations` converts its data to the next version."""

    @property
    def directory(self) -> Path:
        return RECORDINGS / self.commit


def load_versions() -> list[Version]:
    """Return all versions, oldest first."""
    versions = []
    for number, commit, level in _TABLE_ROW.findall(VERSIONS_PAGE.read_text()):
        schema_file = RECORDINGS / commit / "schema.tsv"
        rows = parse_rows(schema_file.read_text()) if commit != DRAFT or schema_file.exists() else {}
        has_migration = (ROOT / f"swarmlet/migrations/v{number}/__init__.py").exists()
        versions.append(Version(int(number), commit, int(level), rows, has_migration))
    return versions


def find_version_problems(
    versions: Sequence[Version], present: Mapping[str, Row], features: Mapping[str, VersionedFeature]
) -> Iterator[str]:
    """Yield each change of the formats that lacks its version, its migration or its feature level."""
    newest = versions[-1]
    for name in list_changes(select_formats(newest.rows), select_formats(present)):
        yield f"{name} differs from version {newest.number}: add a version, or record its draft again"

    for older, newer in pairwise(versions):
        if not older.has_migration:
            for text in find_breaks(select_formats(older.rows), newer.rows, None):
                yield f"version {newer.number} needs a migration in swarmlet/migrations/v{older.number}: {text}"

    # The nodes of all versions since the last migration run beside the present ones.
    for version in reversed(versions[:-1]):
        if version.has_migration:
            break
        later_features = {name: feature for name, feature in features.items() if feature.level > version.level}
        for text in find_breaks(select_formats(version.rows), present, later_features):
            yield f"a node of version {version.number} cannot run beside this one: {text}"


def list_checksums(commit: str) -> list[str]:
    """Return the lines of `CHECKSUMS` for the files of a recording."""
    files = sorted((RECORDINGS / commit).iterdir())
    return [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {commit}/{file.name}\n" for file in files]
