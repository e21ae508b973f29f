"""Compare the files of a stack's volumes before and after.

A file is lost if its content is nowhere any more. The old image counts as such a place, since some images copy their
code into a volume.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from swarmlet.features.rehearsals.core.differences import Difference, format_count
from swarmlet.features.rehearsals.core.profiles import FILE_HEAD_BYTES, FileProfile, VolumeProfile
from swarmlet.model.quantities import format_size
from swarmlet.model.rehearsals import FindingKind

VERSION_FILE_BYTES_MAX = 16


class FileId(NamedTuple):
    """A file's volume, by its name in the report, and its path."""

    volume: str
    path: str


class ReleaseFiles(NamedTuple):
    """The files that a release has changed on its volumes, but that are copies from its images and so are no data."""

    replaced: frozenset[FileId] = frozenset()
    """The listed files that had the content of a file in the old image, and are gone or have another content."""
    decreases: Mapping[str, int] = {}
    """For a volume with too many files to list: by how many the copies of the images' files have become fewer."""
    not_checked: tuple[str, ...] = ()
    """The images and volumes that could not be read, so that their files count as data."""


NO_RELEASE_FILES = ReleaseFiles()


class _Fate(NamedTuple):
    kind: FindingKind
    verb: str
    has_shrunk: bool = False


def compare_files(
    before: Mapping[str, VolumeProfile],
    after: Mapping[str, VolumeProfile],
    live_files: Collection[FileId],
    release_files: ReleaseFiles = NO_RELEASE_FILES,
) -> Iterator[Difference]:
    """Yield the differences of each top-level directory, so that a cache's churn hides no loss beside it.

    Args:
        live_files: The files that the current release writes to, so that another content is no finding.
        release_files: The files that are no data, so that their loss is only noted.
    """
    old_files = _index_differing_files(before, after)
    new_files = _index_differing_files(after, before)
    old_digests = set[bytes]()
    for volume in before.values():
        old_digests.update(file.digest for file in volume.files)
    # Content has moved only if it is at a path that did not have it. An older duplicate does not replace a file.
    arrivals = [new_files[id_] for id_ in new_files if not _has_same_content(old_files.get(id_), new_files[id_])]
    arrived_digests = Counter(file.digest for file in arrivals)
    added_sizes_by_head = {file.head_digest: file.size_bytes for id_, file in new_files.items() if id_ not in old_files}

    groups = defaultdict[tuple[str, str, _Fate], list[FileProfile]](list)
    for id_, old in list_changed_files(before, after).items():
        if id_ in release_files.replaced:
            continue
        new = new_files.get(id_)
        divisor = _get_divisor(after, id_.volume)
        is_live = id_ in live_files
        # A log that is rotated has usually grown since it was measured.
        is_rotated = is_live and added_sizes_by_head.get(old.head_digest, 0) >= old.size_bytes
        # Files that have exchanged their contents have not moved.
        is_vacated = new is None or new.digest not in old_digests
        if is_rotated or (old.digest in arrived_digests and is_vacated):
            fate = _Fate(FindingKind.NOTE, "moved")
        elif new is None:
            fate = _Fate(FindingKind.LOSES_DATA, "deleted" if divisor == 1 else "deleted or changed")
        else:
            fate = _judge_rewrite(old, new, is_live=is_live, is_duplicate=arrived_digests[new.digest] > 1)
        directory, separator, _ = id_.path.partition("/")
        subject = f"{id_.volume}/{directory}/" if separator else f"{id_.volume}/"
        groups[id_.volume, subject, fate].append(old)

    for (label, subject, fate), files in groups.items():
        size = format_size(sum(file.size_bytes for file in files))
        example = min(file.path for file in files)
        amount = f"1 file, {example}" if len(files) == 1 else f"{len(files):,} files, such as {example}"
        is_removal = fate.kind is FindingKind.LOSES_DATA or fate.has_shrunk
        paths = frozenset(file.path for file in files)
        change = f"{fate.verb}: {amount} ({size})"
        yield Difference(fate.kind, subject, change, len(files), is_removal=is_removal, items=paths, volume=label)
    yield from _note_replaced_files(after, release_files.replaced)
    yield from _compare_counts(before, after, release_files.decreases)


def list_changed_files(
    before: Mapping[str, VolumeProfile], after: Mapping[str, VolumeProfile]
) -> dict[FileId, FileProfile]:
    """Return the earlier profiles of the files whose content is no longer at their path. An empty file has none."""
    new_files = _index_differing_files(after, before)
    changed_files = {}
    for id_, old in _index_differing_files(before, after).items():
        # A volume's sample is chosen by content, so an edited file may leave it. It also thins as the volume grows.
        is_sampled = int.from_bytes(old.digest) % _get_divisor(after, id_.volume) == 0
        if old.size_bytes and is_sampled and not _has_same_content(old, new_files.get(id_)):
            changed_files[id_] = old
    return changed_files


def count_unlisted_losses(before: Mapping[str, VolumeProfile], after: Mapping[str, VolumeProfile]) -> dict[str, int]:
    """Return how many fewer files each volume has now that has too many to list."""
    lost_counts = {}
    for label, old in before.items():
        lost_count = old.file_count - (after[label].file_count if label in after else 0)
        if old.file_divisor > 1 and lost_count > 0:
            lost_counts[label] = lost_count
    return lost_counts


def index_files(volumes: Mapping[str, VolumeProfile]) -> dict[FileId, FileProfile]:
    """Return the listed files of all volumes."""
    files = {}
    for label, volume in volumes.items():
        for file in volume.files:
            files[FileId(label, file.path)] = file
    return files


def list_written_files(before: Mapping[str, VolumeProfile], after: Mapping[str, VolumeProfile]) -> set[FileId]:
    """Return the files that are new or were written to, even if with the same content."""
    return set(_index_differing_files(after, before))


def _index_differing_files(
    volumes: Mapping[str, VolumeProfile], others: Mapping[str, VolumeProfile]
) -> dict[FileId, FileProfile]:
    """Return the files that `others` lacks or lists differently. Most are equal, and an index of all is slow."""
    files = {}
    for label, volume in volumes.items():
        other_files = set(others[label].files) if label in others else set()
        for file in volume.files:
            if file not in other_files:
                files[FileId(label, file.path)] = file
    return files


def _get_divisor(volumes: Mapping[str, VolumeProfile], label: str) -> int:
    return volumes[label].file_divisor if label in volumes else 1


def _has_same_content(first: FileProfile | None, second: FileProfile | None) -> bool:
    return first is not None and second is not None and first.digest == second.digest


def _judge_rewrite(old: FileProfile, new: FileProfile, *, is_live: bool, is_duplicate: bool) -> _Fate:
    """Judge a file whose old content is gone. `is_duplicate` says that other files have got the same new content."""
    if not new.size_bytes:
        return _Fate(FindingKind.LOSES_DATA, "emptied")
    if is_duplicate and not is_live:
        return _Fate(FindingKind.LOSES_DATA, "overwritten")
    # This may be a database of an unknown format, of which only the size says anything.
    if old.size_bytes > FILE_HEAD_BYTES and new.size_bytes < old.size_bytes / 2:
        return _Fate(FindingKind.CHANGES_DATA, "rewritten and shrunk", has_shrunk=True)
    if is_live:
        return _Fate(FindingKind.NOTE, "changed")

    is_appended = new.size_bytes > old.size_bytes and new.head_digest == old.head_digest
    # Releases add settings to configuration files, and replace the numbers in version files.
    is_edited_text = old.is_text and new.is_text and new.size_bytes >= old.size_bytes
    # A text that begins differently is another text, such as a new key. Appending changes the head of a short one.
    may_keep_head = new.head_digest == old.head_digest or old.size_bytes < min(FILE_HEAD_BYTES, new.size_bytes)
    if is_appended or (is_edited_text and (may_keep_head or old.size_bytes <= VERSION_FILE_BYTES_MAX)):
        return _Fate(FindingKind.NOTE, "changed")
    return _Fate(FindingKind.CHANGES_DATA, "rewritten")


def _note_replaced_files(after: Mapping[str, VolumeProfile], replaced: Collection[FileId]) -> Iterator[Difference]:
    """Yield a note for each volume with replaced files of the old image. It has no amount, so no noise can hide it."""
    counts = Counter(file.volume for file in replaced)
    for label, count in sorted(counts.items()):
        bound = "at least " if _get_divisor(after, label) > 1 else ""
        yield Difference(
            FindingKind.NOTE, f"{label}/", f"{bound}{format_count(count, 'file')} of the old image replaced"
        )


def _compare_counts(
    before: Mapping[str, VolumeProfile], after: Mapping[str, VolumeProfile], decreases: Mapping[str, int]
) -> Iterator[Difference]:
    """Yield a difference for each volume that has too many files to list, and has fewer now."""
    for label, total_count in count_unlisted_losses(before, after).items():
        release_count = decreases.get(label, 0)
        if release_count > 0:
            yield Difference(
                FindingKind.NOTE, label, f"has {format_count(release_count, 'file')} fewer from its images"
            )
        lost_count = total_count - release_count
        if lost_count > 0:
            change = f"deleted: at least {lost_count:,} of {format_count(before[label].file_count, 'file')}"
            yield Difference(FindingKind.LOSES_DATA, label, change, lost_count, is_removal=True, volume=label)
