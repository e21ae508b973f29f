"""A malicious archive sent for `cp` cannot change anything outside the destination."""

import filecmp
import io
import os
import tarfile
from contextlib import closing, suppress
from pathlib import Path
from tarfile import CHRTYPE, DIRTYPE, FIFOTYPE, LNKTYPE, REGTYPE, SYMTYPE
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.features.sessions.client.files import UNCACHE_EVERY_BYTES, ArchiveExtractor, CopyReport, pack_archive
from swarmlet.node.exec.archive import END_MARKER, BadArchive


def entry(name: str, kind: bytes = REGTYPE, link: str = "", form: int = tarfile.PAX_FORMAT, **fields: Any) -> bytes:
    info, content = tarfile.TarInfo(name), b"evil" if kind == REGTYPE else b""
    for field, value in {"type": kind, "linkname": link, "size": len(content), **fields}.items():
        setattr(info, field, value)
    return info.tobuf(form) + content + bytes(-len(content) % 512)


def unpack(destination: Path, *parts: bytes, step: int = 700) -> CopyReport:
    whole = b"".join(parts)
    with closing(ArchiveExtractor(destination, 1 << 20)) as unpacker:
        for start in range(0, len(whole), step):
            unpacker.feed(whole[start : start + step])
        return unpacker.finish()


ROOT = entry("d", DIRTYPE)
ATTACKS = {
    "a path that climbs (CVE-2018-1002100)": [ROOT, entry("d/../victim")],
    "the same in an extended header": [ROOT, entry("d/a", pax_headers={"path": "d/../victim"})],
    "an absolute path": [entry("/victim")],
    "a file through a link (CVE-2019-1002101)": [ROOT, entry("d/up", SYMTYPE, ".."), entry("d/up/victim")],
    "links through links (CVE-2019-11251)": [ROOT, entry("d/a", SYMTYPE, "."), entry("d/a/b", SYMTYPE, "..")],
    "a root that is a link": [entry("d", SYMTYPE, "."), entry("d/victim")],
    "a file that nobody asked for (CVE-2019-6111)": [entry("d"), entry("victim")],
    "a name with the same prefix (CVE-2019-11249)": [ROOT, entry("d-victim/a")],
    "a hard link to the outside": [ROOT, entry("d/a", LNKTYPE, "d/../victim")],
    "a hard link that moves a link up": [
        ROOT, entry("d/a", DIRTYPE), entry("d/a/up", SYMTYPE, "../victim"), entry("d/b", LNKTYPE, "d/a/up"),
    ],
    "a negative size (CVE-2025-8194)": [entry("d", pax_headers={"size": "-512"})],
    "more than the limit": [entry("d", size=1 << 40)],
    "a huge extended header": [entry("d", tarfile.XHDTYPE, size=1 << 32)],
    "extended headers without end": [entry("d" * 200)[:1024] * 9, ROOT],
    "a sparse file": [entry("d", pax_headers={"GNU.sparse.size": "9" * 15})],
    "zeros without end": [ROOT, bytes(1 << 16)],
    "a deep path (CVE-2025-4517)": [ROOT, entry("d" + "/a" * 200)],
    "escapes in a name (CVE-2019-6109)": [ROOT, entry("\x1b]0;title\x07")],
    "no archive": [b"x" * 512],
}  # fmt: skip


@pytest.mark.parametrize("attack", ATTACKS)
def test_an_attack_stops_the_copy(tmp_path: Path, attack: str) -> None:
    (tmp_path / "victim").write_text("mine")

    with pytest.raises(BadArchive) as error:
        unpack(tmp_path / "copy", *ATTACKS[attack], END_MARKER)

    assert (tmp_path / "victim").read_text() == "mine" and str(error.value).isprintable()
    assert {entry.name for entry in tmp_path.iterdir()} <= {"victim", "copy"}


def test_large_file_is_copied_intact_while_its_page_cache_is_dropped(tmp_path: Path) -> None:
    source, copy = tmp_path / "source", tmp_path / "copy"
    size_bytes = source.write_bytes(os.urandom(2 * UNCACHE_EVERY_BYTES + 1))

    with closing(ArchiveExtractor(copy, size_bytes)) as unpacker:
        for part in pack_archive(source, CopyReport()):
            unpacker.feed(part)

    assert filecmp.cmp(source, copy, shallow=False)


PATHS = st.lists(st.sampled_from("ab"), min_size=1, max_size=2).map(lambda parts: "/".join(["d", *parts]))
LINKS = st.lists(st.sampled_from(["a", "b", ".", "..", ""]), min_size=1, max_size=3).map("/".join)


@given(st.lists(st.builds(entry, PATHS, st.sampled_from([REGTYPE, DIRTYPE, SYMTYPE, LNKTYPE]), LINKS | PATHS)))
@settings(deadline=None)
def test_no_sequence_of_copies_creates_a_link_outside_the_destination(
    tmp_path_factory: pytest.TempPathFactory, entries: list[bytes]
) -> None:
    home = tmp_path_factory.mktemp("home")

    for other_entry in entries:
        with suppress(BadArchive):
            unpack(home / "copy", ROOT, other_entry, END_MARKER)

    assert all(Path(os.path.realpath(path)).is_relative_to(home / "copy") for path in home.rglob("*"))


def test_existing_links_are_not_followed(tmp_path: Path) -> None:
    copy, victim = tmp_path / "copy", tmp_path / "victim"
    copy.mkdir(mode=0o700)
    victim.write_text("mine")
    (copy / "soft").symlink_to(victim)
    (copy / "hard").hardlink_to(victim)
    (copy / "up").symlink_to(tmp_path)

    with pytest.raises(BadArchive):
        unpack(
            copy, entry("d", DIRTYPE, mode=0o777), entry("d/soft"), entry("d/hard"), entry("d/up/victim"), END_MARKER
        )

    assert (victim.read_text(), (copy / "hard").read_text(), copy.stat().st_mode & 0o777) == ("mine", "evil", 0o700)


def test_devices_owners_and_set_id_bits_are_left_out(tmp_path: Path) -> None:
    others = (
        entry("d/b", CHRTYPE),
        entry("d/c", FIFOTYPE),
        entry("d/d", SYMTYPE, "/etc"),
        entry("d/e", SYMTYPE, "e//etc"),
    )

    report = unpack(tmp_path, ROOT, entry("d/a", mode=0o6700, uid=77), *others, END_MARKER)

    [created] = tmp_path.iterdir()
    assert (created.stat().st_mode & 0o7777, created.stat().st_uid, report.skipped) == (0o700, os.geteuid(), 4)


def test_truncated_file_does_not_replace_the_existing_one(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("mine")

    with pytest.raises(BadArchive, match="incomplete"):
        unpack(tmp_path / "a", entry("a", size=9000))

    assert [entry.read_text() for entry in tmp_path.iterdir()] == ["mine"]


@pytest.mark.parametrize("form", [tarfile.PAX_FORMAT, tarfile.GNU_FORMAT])
@pytest.mark.parametrize("step", [1, 512, 1 << 20])
def test_archives_are_compatible_with_tarfile(tmp_path: Path, form: int, step: int) -> None:
    name = "ä" * 100 + "\udcff"

    unpack(
        tmp_path / "d", ROOT, entry(f"d/{name}", form=form), entry("d/l", SYMTYPE, name, form), END_MARKER, step=step
    )

    with tarfile.open(fileobj=io.BytesIO(b"".join(pack_archive(tmp_path / "d", CopyReport())))) as archive:
        assert archive.getnames() == ["d", "d/l", f"d/{name}"] and archive.extractfile("d/l").read() == b"evil"


def test_directory_that_becomes_a_link_during_an_upload_is_not_followed(tmp_path: Path) -> None:
    for name in ("upload", "private"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "file").write_text(name)
    archive = pack_archive(tmp_path / "upload", CopyReport())
    next(archive)  # the directory's header

    (tmp_path / "upload").rename(tmp_path / "moved")
    (tmp_path / "upload").symlink_to(tmp_path / "private")

    with pytest.raises(OSError, match="symbolic link"):
        list(archive)
