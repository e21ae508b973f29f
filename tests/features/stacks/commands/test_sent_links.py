"""A container that writes in the project's directory cannot make a deploy send files from elsewhere."""

from pathlib import Path

from swarmlet.features.projects.commands.project_paths import ProjectPaths
from swarmlet.model.bundles import BundleRequest, PathKind


def test_directory_that_becomes_a_link_after_its_check_is_not_sent(tmp_path: Path) -> None:
    (tmp_path / "shop/data").mkdir(parents=True)
    (tmp_path / "private").mkdir()
    (tmp_path / "private/key").write_text("private")
    project = ProjectPaths(tmp_path / "shop")
    assert project.find_kind("data") is PathKind.EMPTY_DIRECTORY

    (tmp_path / "shop/data").rmdir()
    (tmp_path / "shop/data").symlink_to(tmp_path / "private")
    bundle, listing = project.scan(BundleRequest("data", is_seed=True))

    assert "symbolic link" in bundle.problem
    assert listing.entries == []
