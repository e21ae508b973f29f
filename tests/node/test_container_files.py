"""The measurement of the files in a container's writable layer."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from swarmlet.node import container_files
from swarmlet.node.container_files import ContainerFiles, WritableLayer, measure_layer


def write_files(layer: Path, *paths: str, text: str = "") -> None:
    for path in paths:
        (layer / path).parent.mkdir(parents=True, exist_ok=True)
        (layer / path).write_text(text)


def test_only_the_program_s_own_lasting_files_count(tmp_path: Path) -> None:
    layer = tmp_path / "layer"
    write_files(layer, "app/secret.key", "tmp/cache", "run/app.pid", text="1234")
    write_files(layer, "var/cache/nginx/page", "app/__pycache__/main.pyc")
    write_files(layer, ".initialized", "etc/settings.conf")
    write_files(tmp_path, "host/file")
    (layer / "link").symlink_to(tmp_path / "host")

    files = measure_layer(WritableLayer(layer, mount_targets=["/etc/settings.conf"]))

    assert (files.count, files.size_bytes, files.examples) == (2, 4, ["/.initialized", "/app/secret.key"])
    assert files.is_complete and not files.database


def test_a_database_is_recognized_by_its_content(tmp_path: Path) -> None:
    write_files(tmp_path, "app/empty.db", "app/page.sqlite", text="x" * 512)
    with closing(sqlite3.connect(tmp_path / "app/state")) as database:
        database.execute("CREATE TABLE t (x)")

    assert measure_layer(WritableLayer(tmp_path)).database == "/app/state"


@pytest.mark.parametrize("directory", [None, Path("/nonexistent/layer")])
def test_a_layer_that_cannot_be_read_is_not_taken_for_empty(directory: Path | None) -> None:
    assert not measure_layer(WritableLayer(directory)).is_complete


def test_a_layer_is_read_only_to_a_limited_depth(tmp_path: Path) -> None:
    write_files(tmp_path, "d/" * (container_files.DEPTH_MAX + 1) + "file")

    assert measure_layer(WritableLayer(tmp_path)) == ContainerFiles(is_complete=False)
