"""Relative paths in a real project directory: which become configuration, which volumes, and which are refused."""

import os
from pathlib import Path

import pytest

from swarmlet.compose import ComposeError, ParsedStack, parse_stack
from swarmlet.features.kubernetes.core import export_to_kubernetes
from swarmlet.features.kubernetes.core.facts import ClusterFacts
from swarmlet.features.projects.commands.compose_files import read_compose_files
from swarmlet.features.projects.commands.project_paths import ProjectPaths
from swarmlet.model.bundles import BUNDLE_BYTES_MAX
from swarmlet.model.kubernetes import ExportOptions
from swarmlet.model.service.rollout import UpdateOrder


def parse_project(folder: Path, *services: str, files: tuple[str, ...] = ()) -> ParsedStack:
    """Parse services `s0`, `s1` and so on, each given by its space-separated mounts."""
    for name in files:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    entries = (f"s{index}: {{image: x, volumes: {mounts.split()}}}" for index, mounts in enumerate(services))
    (folder / "compose.yaml").write_text(f"services: {{{', '.join(entries)}}}")
    return parse_stack(*read_compose_files([folder / "compose.yaml"], stack="shop"))


def create_sparse_file(path: Path, size_bytes: int) -> None:
    with path.open("wb") as file:
        file.truncate(size_bytes)


@pytest.mark.parametrize(
    ("mount", "is_volume"),
    [
        ("./full:/data", True),
        ("./missing:/data", True),
        ("./missing:/etc/app", True),
        ("./full:/etc/letsencrypt", True),
        ("./full:/etc/app:rw", True),
        ("./full:/data:ro", False),
        ("./full:/etc/app", True),
        ("./missing:/html:ro", False),
        ("./full:/docker-entrypoint-initdb.d", False),
        ("./full/a.conf:/a.conf", False),
    ],
)
def test_path_is_classified(tmp_path: Path, mount: str, is_volume: bool) -> None:
    parsed = parse_project(tmp_path, mount, files=("full/a.conf",))

    spec = parsed.services["s0"]
    assert (len(spec.template.mounts), len(spec.template.files)) == ((1, 0) if is_volume else (0, 1))
    assert (spec.rollout.update.order is UpdateOrder.STOP_FIRST) is is_volume
    is_unexpectedly_read_only = not is_volume and not mount.endswith(":ro")
    assert bool(parsed.warnings) is (is_unexpectedly_read_only or mount in ("./full:/etc/app", "./missing:/html:ro"))


@pytest.mark.parametrize("mount", ["./index.html:/index.html:ro", "./nginx.conf:/etc/nginx/nginx.conf"])
def test_missing_file_is_an_error(tmp_path: Path, mount: str) -> None:
    with pytest.raises(ComposeError, match="is missing, create it"):
        parse_project(tmp_path, mount)


def test_reader_and_writer_of_a_directory_share_one_volume(tmp_path: Path) -> None:
    parsed = parse_project(tmp_path, "./data/:/srv:ro", "./data:/data")

    (reader,), (writer,) = (spec.template.mounts for spec in parsed.services.values())
    assert (reader.source, reader.seed, reader.read_only) == (writer.source, writer.seed, True)


@pytest.mark.parametrize(("outer", "inner"), [("./data:/all", "./data/x:/x:ro"), ("./data:/all:ro", "./data/x:/x")])
def test_nested_directory_is_the_same_volume_for_every_service(tmp_path: Path, outer: str, inner: str) -> None:
    (tmp_path / "data/x").mkdir(parents=True)
    create_sparse_file(tmp_path / "data/x/large", BUNDLE_BYTES_MAX)

    parsed = parse_project(tmp_path, outer, inner)

    through_outer, (direct,) = parsed.services["s0"].template.mounts[-1], parsed.services["s1"].template.mounts
    assert (through_outer.source, through_outer.target) == (direct.source, "/all/x")
    assert through_outer.read_only is outer.endswith(":ro")
    assert [name for name, path in parsed.relative_paths.items() if path.bundle.problem] == [direct.seed]


@pytest.mark.parametrize(
    ("mount", "problem"),
    [
        ("./out:/data", "is a link that leaves the project"),
        ("./out/passwd:/x:ro", "is a link that leaves the project"),
        ("./special/pipe:/x", "is a socket, pipe or device"),
        ("./special:/x:ro", "contains pipe, which is a socket, pipe"),
        ("./deep:/x:ro", "is more than 32 directories deep"),
        ("./odd:/x:ro", "not UTF-8"),
        ("./large:/x:ro", "is larger than 100 MiB.*volume import"),
    ],
)
def test_path_that_cannot_be_sent_is_an_error(tmp_path: Path, mount: str, problem: str) -> None:
    for name in ("special", "odd", "deep" + "/a" * 33):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "out").symlink_to("/etc")
    (tmp_path / "odd" / os.fsdecode(b"\xff")).touch()
    os.mkfifo(tmp_path / "special/pipe")
    create_sparse_file(tmp_path / "large", BUNDLE_BYTES_MAX + 1)

    with pytest.raises(ComposeError, match=problem):
        parse_project(tmp_path, mount)


def test_paths_of_a_stack_are_limited_together(tmp_path: Path) -> None:
    for name in "abc":
        create_sparse_file(tmp_path / name, BUNDLE_BYTES_MAX - 4096)

    with pytest.raises(ComposeError, match=r"\./c exceeds the 256 MiB for all relative paths together"):
        parse_project(tmp_path, "./a:/a:ro ./a:/again:ro ./b:/b:ro ./c:/c:ro")


def test_configuration_directory_is_exported_as_a_config_map(tmp_path: Path) -> None:
    parsed = parse_project(tmp_path, "./conf:/conf:ro ./data:/data", files=("conf/sub/a.conf",))

    bundles = {name: ProjectPaths(tmp_path).read_all(path.request) for name, path in parsed.relative_paths.items()}

    export = export_to_kubernetes(parsed.spec, ExportOptions(), ClusterFacts(bundles=bundles))

    assert [document["data"] for document in export.documents if document["kind"] == "ConfigMap"] == [
        {"a.conf": "conf/sub/a.conf"}
    ]
    assert any("copy the files" in note.message for note in export.notes)
