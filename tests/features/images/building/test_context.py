"""Which files a build gets, and which changes alter its fingerprint."""

import io
import os
import shutil
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from swarmlet.compose import BuildSpec
from swarmlet.compose.parse_context import SecretSource
from swarmlet.errors import ActionFailed
from swarmlet.features.images.building.context import BuildContext


@pytest.fixture
def project(tmp_path: Path) -> Path:
    files = {"Dockerfile": "FROM scratch", "app.py": "1", "key": "hush", "logs/a": "", "logs/keep": "", ".git/x": ""}
    for name, text in (files | {".dockerignore": "Dockerfile\n.git\nlogs\n!logs/keep"}).items():
        (tmp_path / "shop" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "shop" / name).write_text(text)
    return tmp_path / "shop"


def read(folder: Path, **fields: Any) -> BuildContext:
    return BuildContext(BuildSpec("swarmlet.internal/shop/web", **fields), folder, {"SET": "1"}, [folder / "key"])


def pack(context: BuildContext) -> dict[str, tarfile.TarInfo]:
    context.pack(packed := io.BytesIO(), context.dockerfile)
    with tarfile.open(fileobj=packed) as archive:
        return {member.name: member for member in archive}


def test_ignored_files_and_secrets_are_not_packed_and_links_are_not_followed(project: Path) -> None:
    (project / "etc").symlink_to("/etc")
    (project / "same-key").hardlink_to(project / "key")
    os.mkfifo(project / "pipe")

    members = pack(read(project))

    assert list(members) == ["Containerfile", ".dockerignore", "app.py", "etc", "logs", "logs/keep"]
    assert members["etc"].issym()


def test_fingerprint_ignores_location_times_ignored_files_and_secrets(project: Path) -> None:
    clone = Path(shutil.copytree(project, project.with_name("clone")))
    os.utime(clone / "app.py", (1, 1))
    (clone / "logs/a").write_text("more")
    (clone / "key").write_text("rotated")

    assert read(clone).fingerprint() == read(project).fingerprint()


@pytest.mark.parametrize(
    "change",
    [
        lambda folder: (folder / "app.py").write_text("2"),
        lambda folder: (folder / "app.py").chmod(0o755),
        lambda folder: (folder / "app.py").rename(folder / "b.py"),
        lambda folder: (folder / "empty").mkdir(),
        lambda folder: (folder / "Dockerfile").write_text("FROM other"),
    ],
)
def test_fingerprint_follows_the_files(project: Path, change: Callable[[Path], object]) -> None:
    before = read(project).fingerprint()
    change(project)

    assert read(project).fingerprint() != before


def test_fingerprint_follows_the_settings(project: Path) -> None:
    variants: list[dict[str, Any]] = [{}, {"args": {"SET": None}}, {"target": "a"}, {"labels": {"a": "b"}}]

    fingerprints = {read(project, **fields).fingerprint() for fields in variants}

    assert len(fingerprints | {read(project, platforms=("linux/arm64",)).fingerprint()}) == 5


def test_file_that_changes_before_it_is_packed_is_noticed(project: Path) -> None:
    context = read(project)
    (project / "app.py").write_text("edited")
    pack(context)

    assert not context.is_unchanged


def test_missing_inputs_are_named(project: Path) -> None:
    with pytest.raises(ActionFailed, match="shop/nowhere is not a directory"):
        read(project, context="nowhere")
    with pytest.raises(ActionFailed, match="npm is missing: set UNSET"):
        read(project, secrets={"npm": SecretSource(variable="UNSET")}).read_secrets()


def test_directory_that_becomes_a_link_after_hashing_is_not_packed(project: Path, tmp_path: Path) -> None:
    context = read(project)
    (tmp_path / "private").mkdir()
    (tmp_path / "private/keep").write_text("private")
    shutil.rmtree(project / "logs")
    (project / "logs").symlink_to(tmp_path / "private")

    with pytest.raises(OSError, match="symbolic link"):
        pack(context)


@pytest.mark.parametrize(
    ("dockerfile", "name", "is_same"),
    [
        ("COPY . /app", ".git/HEAD", True),
        ("COPY . /app", "README", False),
        ("COPY *.py ./logs/ /app/", "README", True),
        ("COPY *.py ./logs/ /app/", "app.py", False),
        ("COPY *.py ./logs/ /app/", "logs/a", False),
        ("COPY app.py $MORE /app/", "README", False),
        ('COPY ["README", "/app/"]', "README", False),
        ("COPY app.py /app/\nRUN --mount=target=/src make", "README", False),
    ],
)
def test_code_is_identified_by_the_files_that_a_build_can_use(
    project: Path, dockerfile: str, name: str, is_same: bool
) -> None:
    (project / ".dockerignore").unlink()
    (project / "Dockerfile").write_text(f"FROM scratch\n{dockerfile}\n")
    clone = Path(shutil.copytree(project, project.with_name("clone")))
    (clone / "app.py").chmod(0o600)  # another machine's umask
    (clone / name).write_text("another")

    assert (read(clone).identify_code() == read(project).identify_code()) is is_same
