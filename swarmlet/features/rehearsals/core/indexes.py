"""The comparison of the checks of indexes. Damage counts against a release unless the current one shows it too."""

from collections.abc import Mapping
from typing import NamedTuple

from swarmlet.features.rehearsals.core.profiles import DatabaseProfile
from swarmlet.model.quantities import format_name_list
from swarmlet.model.rehearsals import Finding, FindingKind

NAMES_SHOWN_MAX = 3
NEW_DAMAGE = "the index no longer matches its table, so queries can miss rows and keys can repeat"
OLD_DAMAGE = "the index does not match its table under the current release either, so rebuild it"

Databases = Mapping[tuple[str, str], DatabaseProfile]
"""By their volume and their name."""


class IndexComparison(NamedTuple):
    """The state of the indexes under the new release."""

    findings: list[Finding]
    not_checked: list[str]


def compare_indexes(before: Databases, after: Databases) -> IndexComparison:
    """Return the damaged indexes of the new release, and those that were not checked."""
    findings = []
    unchecked_names = []
    unchecked_engines = set[str]()
    for location, database in after.items():
        if database.indexes is None:
            unchecked_engines.add(database.engine)
            continue
        prefix = f"{database.name}:" if len(after) > 1 else ""
        unchecked_names += [prefix + name for name in database.indexes.unchecked]

        # An index that was not checked before may have been intact, so only known damage excuses the release.
        old_check = before[location].indexes if location in before else None
        known_damage = old_check.damaged if old_check else ()
        for name in database.indexes.damaged:
            if name in known_damage:
                findings.append(Finding(kind=FindingKind.NOTE, subject=prefix + name, change=OLD_DAMAGE))
            else:
                findings.append(Finding(kind=FindingKind.CHANGES_DATA, subject=prefix + name, change=NEW_DAMAGE))

    not_checked = [f"the contents of {engine} indexes" for engine in sorted(unchecked_engines)]
    if unchecked_names:
        names = format_name_list(unchecked_names, NAMES_SHOWN_MAX)
        not_checked.append(f"the indexes {names} (too large, or of a kind that cannot be checked here)")
    return IndexComparison(findings, not_checked)
