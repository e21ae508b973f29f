"""Decide how far a release has changed the shape of the data, and so whether the old code may run on it unasked.

That the old code starts proves little: it may ignore a new file, or the rows that have moved. So whatever the release
has written counts, unless the current release writes there too.
"""

from collections.abc import Iterable

from swarmlet.features.rehearsals.core.comparison import DataComparison, Measurement, list_new_writes
from swarmlet.features.rehearsals.core.files import FileId, index_files
from swarmlet.model.rehearsals import DataChange, FindingKind


def classify_data_change(
    first: Measurement, second: Measurement, after: Measurement, comparison: DataComparison
) -> DataChange:
    """Return the effect of the release that has run before `after`. The arguments are those of `compare_data`."""
    first_files, second_files, after_files = (index_files(measured.volumes) for measured in (first, second, after))
    # Temporary files come and go under new names.
    churning_directories = _list_directories(first_files.keys() ^ second_files.keys())
    gone_directories = _list_directories(second_files.keys() - after_files.keys())
    is_harmful = any(finding.kind is not FindingKind.NOTE for finding in comparison.findings)
    is_sampled = any(volume.file_divisor > 1 for volume in first.volumes.values())
    if is_harmful or (gone_directories - churning_directories and not is_sampled):
        return DataChange.REWRITTEN

    added_directories = _list_directories(after_files.keys() - second_files.keys())
    has_new_rows = bool(first.databases) and bool(list_new_writes(first, second, second, after))
    if comparison.findings or has_new_rows or added_directories - churning_directories:
        return DataChange.EXTENDED

    # A file that both releases rewrite may have a new format. A log only grows.
    for id_, file in second_files.items():
        later = after_files.get(id_, file)
        is_appended = later.size_bytes > file.size_bytes and later.head_digest == file.head_digest
        if later.digest != file.digest and not is_appended:
            return DataChange.UNKNOWN
    return DataChange.UNKNOWN if is_sampled else DataChange.NONE


def _list_directories(files: Iterable[FileId]) -> set[FileId]:
    return {FileId(file.volume, file.path.rpartition("/")[0]) for file in files}
