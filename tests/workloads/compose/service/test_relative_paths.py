"""Relative paths in a real project directory: which become configuration, which volumes, and which are refused."""

import base64
import gzip
import io
import os
import tarfile
from pathlib import Path

import pytest

from swarmlet.cli.compose_files import read_compose_files
from swarmlet.model.bundles import BUNDLE_ARCHIVE_BYTES_MAX, BUNDLE_BYTES_MAX, InvalidBundle, unpack_bundle
from swarmlet.model.kubernetes import ExportOptions
from swarmlet.model.service.rollout import UpdateOrder
from swarmlet.workloads.compose import ComposeError, ParsedStack, parse_stack
from swarmlet.workloads.kubernetes import export_to_kubernetes
from swarmlet.workloads.kubernetes.facts import ClusterFacts


def parse_project(folder: Path, *services: str, files: tuple[str, ...] = ()) -> ParsedStack:
    """Parse services `s0`, `s1` and so on, each given by its space-separated mounts."""
    for name in files:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    entries = (f"s{index}: {{image: x, volumes: {mounts.split()}}}" for index, mounts in enumerate(services))
    (folder / "compose.yaml").write_text(f"services: {{{', '.join(entries)}}}")
    return parse_stack(*read_compose_files([folder / "compose.yaml"], stack="shop"))


@pytest.mark.parametrize(
    ("mount", "is_volume"),
    [
        ("./full:/data", True),
        ("./missing:/data", True),
        ("./missing:/etc/app", True),
        ("./full:/etc/letsencrypt", True),
        ("./full:/etc/app:rw", True),
        ("./full:/data:ro", False),
        ("./full:/etc/app", False),
        ("./full:/docker-entrypoint-initdb.d", False),
        ("./full/a.conf:/a.conf", False),
    ],
)
def test_path_is_classified(tmp_path: Path, mount: str, is_volume: bool) -> None:
    parsed = parse_project(tmp_path, mount, files=("full/a.conf",))

    spec = parsed.services["s0"]
    assert (len(spec.template.mounts), len(spec.template.files)) == ((1, 0) if is_volume else (0, 1))
    assert (spec.rollout.update.order is UpdateOrder.STOP_FIRST) is is_volume
    assert bool(parsed.warnings) is (not is_volume and not mount.endswith(":ro"))


@pytest.mark.parametrize("mount", ["./html:/html:ro", "./nginx.conf:/etc/nginx/nginx.conf"])
def test_missing_configuration_is_an_error(tmp_path: Path, mount: str) -> None:
    with pytest.raises(ComposeError, match="is missing, create it"):
        parse_project(tmp_path, mount)


def test_reader_and_writer_of_a_directory_share_one_volume(tmp_path: Path) -> None:
    parsed = parse_project(tmp_path, "./data/:/srv:ro", "./data:/data")

    (reader,), (writer,) = (spec.template.mounts for spec in parsed.services.values())
    assert (reader.source, reader.seed, reader.read_only) == (writer.source, writer.seed, True)


@pytest.mark.parametrize(("outer", "inner"), [("./data:/all", "./data/x:/x:ro"), ("./data:/all:ro", "./data/x:/x")])
def test_nested_directory_is_the_same_volume_for_every_service(tmp_path: Path, outer: str, inner: str) -> None:
    (tmp_path / "data/x").mkdir(parents=True)
    (tmp_path / "data/x/large").write_bytes(bytes(BUNDLE_ARCHIVE_BYTES_MAX))

    parsed = parse_project(tmp_path, outer, inner)

    through_outer, (direct,) = parsed.services["s0"].template.mounts[-1], parsed.services["s1"].template.mounts
    assert (through_outer.source, through_outer.target) == (direct.source, "/all/x")
    assert through_outer.read_only is outer.endswith(":ro")
    assert [name for name, seed in parsed.seeds.items() if seed.problem] == [direct.seed]


def test_configuration_depends_on_content_and_modes_only(tmp_path: Path) -> None:
    def archive() -> bytes:
        return parse_project(tmp_path, "./conf:/conf:ro").services["s0"].template.files[0].content

    parse_project(tmp_path, "./conf:/conf:ro", files=("conf/sub/run.sh", "shared.conf"))
    (tmp_path / "conf/sub/run.sh").chmod(0o775)
    (tmp_path / "conf/link").symlink_to("../shared.conf")
    first = archive()
    os.utime(tmp_path / "conf/sub/run.sh", (1, 1))

    assert archive() == first
    entries = {entry.path: entry for entry in unpack_bundle(first)}
    assert (entries["link"].content, entries["sub"].content, entries["sub/run.sh"].mode) == (
        b"shared.conf",
        None,
        0o755,
    )


def test_seed_keeps_times_and_links_without_following_them(tmp_path: Path) -> None:
    parse_project(tmp_path, "./data:/data", files=("data/rows",))
    os.utime(tmp_path / "data/rows", (5, 5))
    (tmp_path / "data/link").symlink_to("/etc/passwd")

    (seed,) = parse_project(tmp_path, "./data:/data").seeds.values()

    with tarfile.open(fileobj=io.BytesIO(base64.b64decode(seed.content_base64))) as archive:
        assert (archive.getmember("rows").mtime, archive.getmember("link").linkname) == (5, "/etc/passwd")


@pytest.mark.parametrize(
    ("mount", "problem"),
    [
        ("./out:/data", "is a link that leaves the project"),
        ("./out/passwd:/x:ro", "is a link that leaves the project"),
        ("./leaky:/x:ro", "contains link, a link that leaves the project"),
        ("./special/pipe:/x", "is a socket, pipe or device"),
        ("./special:/x:ro", "contains pipe, which is a socket, pipe"),
        ("./cycle:/x:ro", "cycle of links"),
        ("./large:/x:ro", "is larger than 512 KiB.*volume import"),
    ],
)
def test_path_that_cannot_be_sent_is_an_error(tmp_path: Path, mount: str, problem: str) -> None:
    for name in ("leaky", "special", "cycle"):
        (tmp_path / name).mkdir()
    (tmp_path / "out").symlink_to("/etc")
    (tmp_path / "leaky/link").symlink_to("/etc/passwd")
    (tmp_path / "cycle/link").symlink_to(".")
    os.mkfifo(tmp_path / "special/pipe")
    (tmp_path / "large").write_bytes(bytes(BUNDLE_BYTES_MAX + 1))

    with pytest.raises(ComposeError, match=problem):
        parse_project(tmp_path, mount)


@pytest.mark.parametrize(
    ("name", "kind", "size"),
    [
        ("../x", tarfile.REGTYPE, 0),
        ("/x", tarfile.REGTYPE, 0),
        ("x", tarfile.SYMTYPE, 0),
        ("x", tarfile.LNKTYPE, 0),
        ("x", tarfile.CHRTYPE, 0),
        ("x", tarfile.REGTYPE, BUNDLE_ARCHIVE_BYTES_MAX),
    ],
)
def test_hostile_archive_is_not_unpacked(name: str, kind: bytes, size: int) -> None:
    member = tarfile.TarInfo(name)
    member.type, member.size = kind, size

    with pytest.raises(InvalidBundle):
        unpack_bundle(gzip.compress(member.tobuf(tarfile.USTAR_FORMAT) + bytes(size + 1024)))


def test_configuration_directory_is_exported_as_a_config_map(tmp_path: Path) -> None:
    parsed = parse_project(tmp_path, "./conf:/conf:ro ./data:/data", files=("conf/sub/a.conf",))

    export = export_to_kubernetes(parsed.spec, ExportOptions(), ClusterFacts())

    assert [each["data"] for each in export.documents if each["kind"] == "ConfigMap"] == [{"a.conf": "conf/sub/a.conf"}]
    assert any("copy the files" in note.message for note in export.notes)
