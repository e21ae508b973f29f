"""The backup file format: any modification is detected, and no partial file is left behind."""

import json
import zlib
from collections.abc import Callable, Iterable
from pathlib import Path
from random import Random

import pytest

from swarmlet.cluster.recovery.backup_file import (
    FRAME,
    MAGIC,
    BackupHeader,
    BadBackup,
    encode_backup,
    read_backup,
    save_backup,
)
from swarmlet.model.releases.versions import GUARDED_BACKUP_FORMAT

HEAD = BackupHeader("c", "node1", revision=7, index=9, term=2, taken_at=1.5, version="0.1")
PIECES = [b"one", b"", b"three" * 1000]

Read = tuple[BackupHeader, list[bytes]]


def parts(pieces: Iterable[bytes] = PIECES) -> list[bytes]:
    return list(encode_backup(HEAD, pieces))


@pytest.fixture
def read(tmp_path: Path) -> Callable[[bytes], Read]:
    def read(content: bytes) -> Read:
        file = tmp_path / "b"
        file.write_bytes(content)
        return read_backup(file)

    return read


def test_a_backup_round_trips_and_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    file = tmp_path / "b"

    assert save_backup(file, parts()) == HEAD

    assert read_backup(file) == (HEAD, PIECES)
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_a_backup_can_be_saved_from_chunks_of_any_size(tmp_path: Path, size: int) -> None:
    content = b"".join(parts())

    save_backup(tmp_path / "b", (content[start : start + size] for start in range(0, len(content), size)))

    assert read_backup(tmp_path / "b") == (HEAD, PIECES)


def test_every_flipped_bit_is_found(read: Callable[[bytes], Read]) -> None:
    content = b"".join(parts((b"one", b"two")))
    for place in range(len(content) * 8):
        flipped = bytearray(content)
        flipped[place // 8] ^= 1 << place % 8
        with pytest.raises(BadBackup):
            read(bytes(flipped))


def test_every_truncation_is_detected(read: Callable[[bytes], Read]) -> None:
    content = b"".join(parts((b"one", b"two")))
    for length in range(len(content)):
        with pytest.raises(BadBackup):
            read(content[:length])


def test_trailing_bytes_are_rejected(read: Callable[[bytes], Read]) -> None:
    with pytest.raises(BadBackup, match="trailing data"):
        read(b"".join(parts()) + b"x")


def test_a_missing_frame_is_detected(read: Callable[[bytes], Read]) -> None:
    whole = parts()

    with pytest.raises(BadBackup):
        read(b"".join([whole[0], *whole[2:]]))


def test_a_file_that_is_not_a_backup_is_rejected(read: Callable[[bytes], Read]) -> None:
    for content in (b"", b"SWLT", Random(1).randbytes(1000)):
        with pytest.raises(BadBackup, match="it is not a swarmlet backup"):
            read(content)


@pytest.mark.parametrize(
    ("found", "writer"), [(1, "an older"), (2, "an older"), (GUARDED_BACKUP_FORMAT + 1, "a newer")]
)
def test_a_backup_of_another_format_is_refused_with_what_to_do(
    read: Callable[[bytes], Read], found: int, writer: str
) -> None:
    head = json.dumps({"format": found, **HEAD.public_fields()}).encode()

    with pytest.raises(BadBackup, match=rf"by {writer} version .*\(format {found}; .*use the version that wrote it"):
        read(MAGIC + a_frame(1, head))


def test_an_interrupted_backup_preserves_the_existing_file(tmp_path: Path) -> None:
    file = tmp_path / "b"
    save_backup(file, parts())
    before = file.read_bytes()

    with pytest.raises(BadBackup, match="it is truncated"):
        save_backup(file, parts()[:-1])

    assert file.read_bytes() == before
    assert list(tmp_path.iterdir()) == [file]


def a_frame(kind: int, content: bytes) -> bytes:
    return FRAME.pack(kind, len(content), zlib.crc32(bytes((kind,)) + content)) + content


@pytest.mark.parametrize(
    "content",
    [
        pytest.param(MAGIC + a_frame(1, b"[" * 60_000), id="deep head"),
        pytest.param(MAGIC + FRAME.pack(1, 1 << 20, 0), id="large head"),
        pytest.param(parts()[0] + FRAME.pack(2, 2**32 - 1, 0), id="large piece"),
        pytest.param(parts()[0] + a_frame(3, b"[" * 60_000), id="deep end"),
        pytest.param(parts()[0] + a_frame(3, b"[]"), id="odd end"),
    ],
)
def test_t9_12_oversized_or_deeply_nested_frames_are_rejected(read: Callable[[bytes], Read], content: bytes) -> None:
    with pytest.raises(BadBackup, match=r"is damaged|header can't be read"):
        read(content)
