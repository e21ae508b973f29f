"""Compare the definitions of a table, and find the changes with which the old code's statements fail."""

from collections.abc import Iterator

from msgspec.structs import replace

from swarmlet.features.rehearsals.core.differences import Difference
from swarmlet.features.rehearsals.core.profiles import ColumnProfile, Constraint
from swarmlet.features.rehearsals.core.rows import TableMatch
from swarmlet.model.rehearsals import FindingKind


def compare_schemas(match: TableMatch) -> Iterator[Difference]:
    """Yield the new and changed columns and constraints. Dropped columns are judged with their values."""
    for old_name, new_name in match.new_names.items():
        yield from _compare_columns(match, match.old.columns[old_name], match.new.columns[new_name])
    for name in match.added_columns:
        subject = f"{match.new.label}.{name}"
        if _is_required(match.new.columns[name]):
            yield describe_incompatibility(subject, "added as required, without a default")
        else:
            yield Difference(FindingKind.NOTE, subject, "added")
    yield from _compare_constraints(match)


def describe_incompatibility(subject: str, change: str) -> Difference:
    """Return a difference that loses no data, but with which the old code fails."""
    return Difference(FindingKind.UNSAFE_ROLLBACK, subject, change, breaks_old_code=True)


def _compare_columns(match: TableMatch, old: ColumnProfile, new: ColumnProfile) -> Iterator[Difference]:
    subject = f"{match.old.label}.{old.name}"
    if old.name != new.name:
        yield describe_incompatibility(subject, f"renamed to {new.name}")
    if old.type != new.type:
        yield Difference(FindingKind.NOTE, subject, f"changed from {old.type} to {new.type}")
    if not _is_required(new) or _is_required(old):
        return

    # If every row had a value without a default to supply it, the old code has always written one.
    position = match.old.profile.columns.index(old)
    had_nulls = any(row[position] is None for row in match.old.profile.sample)
    if had_nulls or old.has_default or not match.old.profile.sample:
        yield describe_incompatibility(subject, "made required, without a default")
    else:
        yield Difference(FindingKind.NOTE, subject, "made required")


def _compare_constraints(match: TableMatch) -> Iterator[Difference]:
    old_constraints = []
    for constraint in match.old.profile.constraints:
        renamed_columns = tuple(match.new_names.get(name, name) for name in constraint.columns)
        old_constraints.append(replace(constraint, columns=renamed_columns))
    new_constraints = match.new.profile.constraints
    dropped_columns = match.old.columns.keys() - match.new_names.keys()

    for constraint in new_constraints:
        if constraint not in old_constraints:
            yield Difference(FindingKind.NOTE, match.new.label, f"new {_describe_constraint(constraint)}")
    for constraint in old_constraints:
        if constraint not in new_constraints and dropped_columns.isdisjoint(constraint.columns):
            yield Difference(FindingKind.NOTE, match.new.label, f"dropped {_describe_constraint(constraint)}")


def _describe_constraint(constraint: Constraint) -> str:
    """Name a constraint without its definition, which may quote values."""
    return f"{constraint.kind} on {', '.join(constraint.columns)}" if constraint.columns else constraint.kind


def _is_required(column: ColumnProfile) -> bool:
    return not column.is_nullable and not column.has_default
