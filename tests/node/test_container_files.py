"""The measurement of the files in a container's writable layer."""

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

    assert files == ContainerFiles(count=2, size_bytes=4, examples=["/.initialized", "/app/secret.key"])


@pytest.mark.parametrize("directory", [None, Path("/nonexistent/layer")])
def test_a_layer_that_cannot_be_read_is_not_taken_for_empty(directory: Path | None) -> None:
    assert not measure_layer(WritableLayer(directory)).is_complete


def test_a_layer_is_read_only_to_a_limited_depth(tmp_path: Path) -> None:
    write_files(tmp_path, "d/" * (container_files.DEPTH_MAX + 1) + "file")

    assert measure_layer(WritableLayer(tmp_path)) == ContainerFiles(is_complete=False)
