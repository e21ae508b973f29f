"""Tests for deleting directory trees."""

import os
from pathlib import Path

from swarmlet._util.trees import remove_tree


def test_tree_deeper_than_the_recursion_and_path_limits_is_removed(tmp_path: Path) -> None:
    fd = os.open(tmp_path, os.O_RDONLY)
    for _ in range(3000):
        os.mkdir("a", dir_fd=fd)
        parent, fd = fd, os.open("a", os.O_RDONLY, dir_fd=fd)
        os.close(parent)
    os.close(fd)

    remove_tree(tmp_path / "a")

    assert list(tmp_path.iterdir()) == []


def test_links_are_not_followed(tmp_path: Path) -> None:
    kept, tree = tmp_path / "kept", tmp_path / "tree"
    (kept / "data").mkdir(parents=True)
    (tree / "inner").mkdir(parents=True)
    (tree / "inner/link").symlink_to(kept)
    (tmp_path / "link").symlink_to(kept)

    remove_tree(tree)
    remove_tree(tmp_path / "link")

    assert (kept / "data").exists() and not tree.exists()
