"""Compare a clone's data under the new release with its data under the current one, and leave out the noise.

There are three measurements: two under the current release, and one under the new release. Both later ones are compared
with the first, since only the data of the first has come from production.

What the current release does too is noise, as in Twitter's Diffy. A change is noise only if the current release has
changed those very rows or files. The second measurement may be too early to show that, so a *control* can be added: a
later one of another clone, which has never run the new release.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from swarmlet.features.rehearsals.core.differences import Difference, format_count
from swarmlet.features.rehearsals.core.files import (
    NO_RELEASE_FILES,
    FileId,
    ReleaseFiles,
    compare_files,
    index_files,
    list_changed_files,
    list_written_files,
)
from swarmlet.features.rehearsals.core.indexes import compare_indexes
from swarmlet.features.rehearsals.core.live_changes import LiveChanges
from swarmlet.features.rehearsals.core.profiles import DatabaseProfile, FileProfile, TableLock, VolumeProfile
from swarmlet.features.rehearsals.core.rows import Table
from swarmlet.features.rehearsals.core.tables import compare_tables, list_changed_tables
from swarmlet.model.quantities import format_duration, format_name_list, format_size
from swarmlet.model.rehearsals import Finding, FindingKind

LONG_LOCK_S = 5.0
"""Requests that wait for longer begin to time out, and to exhaust the application's connections."""
NOTED_LOCK_S = 0.5
NOTED_GROWTH_BYTES = 10 * 2**20
NAMES_SHOWN_MAX = 3


class Measurement(NamedTuple):
    """The profiles of all of a clone's volumes."""

    at: float
    """When they were complete, in seconds on any one clock."""
    volumes: Mapping[str, VolumeProfile]
    """By the volume's name in the report."""
    release_files: ReleaseFiles = NO_RELEASE_FILES
    """The files that have changed since the first measurement but are no data, once `ReleaseFileFinder` has looked."""

    @property
    def databases(self) -> dict[tuple[str, str], DatabaseProfile]:
        """The databases that have tables, by their volume and their name."""
        databases = {}
        for label, volume in self.volumes.items():
            for database in volume.databases:
                # Two servers on one volume may each have a database of this name.
                name = database.name
                while (label, name) in databases:
                    name += "'"
                if database.tables:
                    databases[label, name] = database
        return databases

    @property
    def servers(self) -> set[str]:
        """The ids of the services that run a database server."""
        servers = set[str]()
        for volume in self.volumes.values():
            servers.update(volume.servers)
        return servers

    def count_records(self) -> int:
        """Count all rows, or all files if there is no database."""
        if not self.databases:
            return sum(volume.file_count for volume in self.volumes.values())
        row_count = 0
        for database in self.databases.values():
            row_count += sum(table.row_count for table in database.tables)
        return row_count

    @property
    def has_data(self) -> bool:
        """Whether there is any table or file."""
        return bool(self.databases) or any(volume.file_count for volume in self.volumes.values())


class DataComparison(NamedTuple):
    """What the new release has done to the data."""

    findings: Sequence[Finding] = ()
    incompatibilities: Sequence[Finding] = ()
    """The findings with which statements of the old code fail."""
    checked: Sequence[str] = ()
    not_checked: Sequence[str] = ()
    may_have_noise: bool = False
    """Whether a control could still show that one of the risks is noise."""


def compare_data(
    first: Measurement,
    second: Measurement,
    after: Measurement,
    control: Measurement | None = None,
    live_changes: LiveChanges | None = None,
) -> DataComparison:
    """Return the changes by `after` that the current release has not made by `second` or `control`.

    Args:
        live_changes: In a trial, the edits by its users.
    """
    first_tables, second_tables, after_tables, control_tables = _index_tables(first, second, after, control or second)
    live_files = list_written_files(first.volumes, second.volumes)

    def compare(tables: Mapping[str, Table], measurement: Measurement) -> list[Difference]:
        file_differences = compare_files(first.volumes, measurement.volumes, live_files, measurement.release_files)
        return [*compare_tables(first_tables, tables), *file_differences]

    noise = set(compare(second_tables, second))
    # A control that lacks a volume would seem to have deleted all of its files.
    if control is not None and control.volumes.keys() == first.volumes.keys():
        noise.update(difference for difference in compare(control_tables, control) if difference.amount)

    findings = []
    incompatibilities = []
    ignored_subjects = set()
    may_have_noise = False
    for difference in compare(after_tables, after):
        if _is_noise(difference, noise) or (live_changes is not None and live_changes.explain(difference)):
            if difference.kind is not FindingKind.NOTE:
                ignored_subjects.add(difference.subject)
            continue
        finding = Finding(kind=difference.kind, subject=difference.subject, change=difference.change)
        findings.append(finding)
        may_have_noise |= difference.amount > 0 and difference.kind is not FindingKind.NOTE
        if difference.breaks_old_code:
            incompatibilities.append(finding)
    findings += _find_growth(second, after)
    indexes = compare_indexes(second.databases, after.databases)
    findings += indexes.findings

    not_checked = [*_describe_sampling(first_tables, after_tables), *_describe_file_limits(first, live_files)]
    not_checked += after.release_files.not_checked
    not_checked += indexes.not_checked
    if first_tables:
        not_checked.append("sequences, triggers, views and grants")
    if ignored_subjects:
        not_checked.append(f"changes to {format_names(sorted(ignored_subjects))} that the current release makes too")
    return DataComparison(findings, incompatibilities, list(_describe_coverage(first)), not_checked, may_have_noise)


def list_differences(first: Measurement, later: Measurement) -> list[Difference]:
    """Return all differences between two measurements, whatever has caused them."""
    first_tables, later_tables = _index_tables(first, later)
    return [*compare_tables(first_tables, later_tables), *compare_files(first.volumes, later.volumes, live_files=())]


def list_suspect_files(first: Measurement, second: Measurement, after: Measurement) -> dict[str, list[FileProfile]]:
    """Return, for each volume whose files raise a risk, the changed files that may have come from the old image."""
    live_files = list_written_files(first.volumes, second.volumes)
    noise = set(compare_files(first.volumes, second.volumes, live_files))
    files_by_label: dict[str, list[FileProfile]] = {}
    for difference in compare_files(first.volumes, after.volumes, live_files):
        if difference.kind is not FindingKind.NOTE and not _is_noise(difference, noise):
            files_by_label[difference.volume] = []
    if not files_by_label:
        return {}

    # A file that the current release edits is data, even if it began as a copy from the image.
    edited_files = list_changed_files(first.volumes, second.volumes)
    for id_, file in list_changed_files(first.volumes, after.volumes).items():
        if id_.volume in files_by_label and id_ not in edited_files:
            files_by_label[id_.volume].append(file)
    return files_by_label


def list_new_writes(first: Measurement, second: Measurement, before: Measurement, after: Measurement) -> list[str]:
    """Name the tables that were written between `before` and `after`, but that the current release has left alone.

    A stack without a database gets the names of volumes instead. A log or a heartbeat is no evidence of a write.
    """
    first_tables, second_tables, before_tables, after_tables = _index_tables(first, second, before, after)
    if before_tables:
        busy_labels = list_changed_tables(first_tables, second_tables)
        return [label for label in list_changed_tables(before_tables, after_tables) if label not in busy_labels]
    busy_directories = set(map(_get_directory, list_written_files(first.volumes, second.volumes)))
    directories = set(map(_get_directory, list_written_files(before.volumes, after.volumes)))
    return sorted({directory.volume for directory in directories - busy_directories})


def find_abandoned_volumes(
    first: Measurement, second: Measurement, after: Measurement, labels: Collection[str]
) -> Iterator[Finding]:
    """Yield a finding for each volume that a start of the current release writes to, but one of the new does not.

    A release that looks for its data in another place starts empty, and leaves every file as it was.

    Args:
        labels: The volumes that the new release's tasks can write to.
    """
    rewritten_files = list_written_files(first.volumes, second.volumes) & index_files(first.volumes).keys()
    for label in sorted({file.volume for file in rewritten_files}.intersection(labels)):
        old = second.volumes[label]
        new = after.volumes.get(label, old)
        if set(old.files) == set(new.files) and old.databases == new.databases:
            change = "no longer written to: the release may keep its data elsewhere"
            yield Finding(kind=FindingKind.CHANGES_DATA, subject=label, change=change)


def judge_locks(before: Measurement, usual_locks: Sequence[TableLock], locks: Sequence[TableLock]) -> Iterator[Finding]:
    """Yield a finding for each existing table that the new release has blocked, longest first.

    Args:
        usual_locks: Those of the current release. Some programs hold their SQLite file for as long as they run.
    """
    existing_tables = set()
    for database in before.databases.values():
        existing_tables.add((database.name, ""))
        existing_tables.update((database.name, table.name) for table in database.tables)
    usually_locked = {(lock.database, lock.table) for lock in usual_locks if lock.duration_s >= LONG_LOCK_S}

    for lock in sorted(locks, key=lambda lock: -lock.duration_s):
        if lock.duration_s >= NOTED_LOCK_S and (lock.database, lock.table) in existing_tables - usually_locked:
            kind = FindingKind.LONG_LOCK if lock.duration_s >= LONG_LOCK_S else FindingKind.NOTE
            blocked = "reads and writes" if lock.blocks_reads else "writes"
            change = f"{blocked} blocked for {format_duration(lock.duration_s)}"
            yield Finding(kind=kind, subject=lock.table or lock.database, change=change)


def format_names(names: Sequence[str]) -> str:
    """Join the first few names, and count the others."""
    return format_name_list(names, NAMES_SHOWN_MAX)


def _is_noise(difference: Difference, noise: Collection[Difference]) -> bool:
    return difference in noise or any(map(difference.is_within, noise))


def _get_directory(file: FileId) -> FileId:
    return FileId(file.volume, file.path.rpartition("/")[0])


def _index_tables(*measurements: Measurement) -> list[dict[str, Table]]:
    """Return each measurement's tables by their labels, which name a database or a volume only if there are several."""
    locations = set[tuple[str, str]]()
    for measurement in measurements:
        locations.update(measurement.databases)
    name_counts = Counter(name for _, name in locations)

    indexes = []
    for measurement in measurements:
        tables = {}
        for (volume, name), database in measurement.databases.items():
            prefix = f"{volume}/{name}:" if name_counts[name] > 1 else f"{name}:"
            for profile in database.tables:
                label = prefix + profile.name if len(locations) > 1 else profile.name
                tables[label] = Table(label, profile)
        indexes.append(tables)
    return indexes


def _find_growth(before: Measurement, after: Measurement) -> Iterator[Finding]:
    old_databases = before.databases
    for location, new in after.databases.items():
        old = old_databases.get(location)
        if old is not None and new.size_bytes - old.size_bytes >= NOTED_GROWTH_BYTES:
            change = f"grew from {format_size(old.size_bytes)} to {format_size(new.size_bytes)}"
            yield Finding(kind=FindingKind.NOTE, subject=new.name, change=change)


def _describe_coverage(measurement: Measurement) -> Iterator[str]:
    table_counts = Counter[str]()
    row_counts = Counter[str]()
    for database in measurement.databases.values():
        table_counts[database.engine] += len(database.tables)
        row_counts[database.engine] += sum(table.row_count for table in database.tables)
    for engine, table_count in table_counts.items():
        yield f"{format_count(row_counts[engine], 'row')} in {format_count(table_count, f'{engine} table')}"
    if file_count := sum(volume.file_count for volume in measurement.volumes.values()):
        yield format_count(file_count, "file")


def _describe_sampling(before: Mapping[str, Table], after: Mapping[str, Table]) -> Iterator[str]:
    """Yield the tables in which the change of a few values could have gone unnoticed."""
    large_labels = []
    changed_labels = []
    for label, table in before.items():
        if table.is_complete or label not in after:
            continue
        if all(column.totals is None for column in table.profile.columns):
            large_labels.append(label)
        elif _has_other_totals(table, after[label]):
            changed_labels.append(label)
    if large_labels:
        yield f"most values of {format_names(large_labels)} (too large: rows were counted, and values sampled)"
    if changed_labels:
        yield f"most values of {format_names(changed_labels)} (some have changed, so the others were sampled)"


def _has_other_totals(old: Table, new: Table) -> bool:
    """Return whether a column's totals have changed, so that they no longer vouch for the values that it had."""
    for name, column in old.columns.items():
        has_values = column.totals is not None and column.totals.value_count > 0
        if has_values and name in new.columns and new.get_totals(name) != column.totals:
            return True
    return False


def _describe_file_limits(first: Measurement, live_files: set[FileId]) -> Iterator[str]:
    """Yield the files whose contents were not compared."""
    for label, volume in first.volumes.items():
        if volume.file_divisor > 1:
            yield f"most files of {label} (too many: they were counted, and 1 in {volume.file_divisor} compared)"
        elif volume.are_files_sampled:
            yield f"changes within the large files of {label} (only sizes and samples were compared)"
        for directory in volume.idle_databases:
            yield f"the tables in {label}/{directory} (no server runs on them)"
    if rewritten_files := sorted(live_files & index_files(first.volumes).keys()):
        paths = [f"{file.volume}/{file.path}" for file in rewritten_files]
        yield f"the contents of {format_names(paths)} (the current release writes there too)"
