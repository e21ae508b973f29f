"""The origin that a listing records for real directories and repositories."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from swarmlet.features.projects.commands.origins import identify_directory, list_tracked_paths
from swarmlet.features.projects.commands.project_paths import ProjectPaths
from swarmlet.model.bundles import BundleRequest, OriginKind
from tests.features.volumes.trees import write_tree

pytestmark = pytest.mark.needs("git")
REQUEST = BundleRequest("./public", is_seed=True)


def git(folder: Path, *arguments: str) -> None:
    settings = ("-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "protocol.file.allow=always")
    subprocess.run(["git", *settings, *arguments], cwd=folder, check=True, capture_output=True)


def commit_files(folder: Path, *names: str) -> Path:
    write_tree(folder, dict.fromkeys(names, b"1"))
    git(folder, "init")
    git(folder, "add", ".")
    git(folder, "commit", "--message=first")
    return folder


def test_tracked_paths_include_submodules_and_no_configured_program_runs(tmp_path: Path) -> None:
    theme = commit_files(tmp_path / "theme", "style.css")
    project = commit_files(tmp_path / "project", "compose.yaml", "public/css/é.css")
    git(project, "submodule", "add", str(theme), "public/theme")
    write_tree(project, {"public/upload.jpg": b"1"})
    for repository in (project / "public/theme", project):
        git(repository, "config", "core.fsmonitor", f"touch {tmp_path}/ran; false")

    tracked_paths = {"css", "css/é.css", "theme", "theme/style.css"}
    assert list_tracked_paths(project / "public") == (OriginKind.WORK_TREE, tracked_paths)
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("fault", ["missing", "refusing"])
def test_work_tree_that_git_cannot_read_is_no_plain_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    commit_files(tmp_path, "public/a")
    if fault == "missing":
        monkeypatch.setenv("PATH", os.devnull)
    else:
        git(tmp_path, "config", "core.repositoryFormatVersion", "99")

    assert list_tracked_paths(tmp_path / "public") == (OriginKind.UNKNOWN, set())


def test_commit_and_its_work_tree_have_the_same_fingerprint(tmp_path: Path) -> None:
    commit_files(tmp_path, "public/css/a")
    work_tree = ProjectPaths(tmp_path).describe(REQUEST.key)
    shutil.rmtree(tmp_path / ".git")

    assert ProjectPaths(tmp_path, is_commit=True).describe(REQUEST.key).fingerprint == work_tree.fingerprint
    assert ProjectPaths(tmp_path).describe(REQUEST.key).fingerprint != work_tree.fingerprint


def test_directory_keeps_its_identity_until_it_is_made_again(tmp_path: Path) -> None:
    folder = tmp_path / "project"
    folder.mkdir()
    first = identify_directory(folder)
    commit_files(folder, "a")  # which also lets the file system's clock tick
    assert identify_directory(folder) == first

    shutil.rmtree(folder)
    folder.mkdir()

    assert identify_directory(folder) != first


def test_stored_description_has_no_outline(tmp_path: Path) -> None:
    write_tree(tmp_path, {"public/a": b"1"})
    bundle = ProjectPaths(tmp_path).describe(REQUEST.key)

    assert bundle.outline is not None
    assert bundle.strip_for_storage().outline is None
