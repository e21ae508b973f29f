"""Docker's volumes are found although its daemon does not answer. `tests/system/test_adoption.py` runs the daemon."""

from pathlib import Path

import pytest

from swarmlet.features.deployments.commands import docker_volumes


@pytest.fixture(autouse=True)
def stopped_docker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/docker.sock")
    monkeypatch.setattr(docker_volumes, "ROOT", tmp_path)


@pytest.mark.parametrize(
    "data_root", ["var/lib/docker", "var/snap/docker/common/var-lib-docker", "home/ada/.local/share/docker"]
)
def test_volume_of_a_stopped_daemon_is_found_on_disk(tmp_path: Path, data_root: str) -> None:
    (tmp_path / data_root / "volumes/shop_db").mkdir(parents=True)

    assert docker_volumes.find_docker_volumes({"shop_db", "shop_cache"}) == {"shop_db"}


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("etc/docker/daemon.json", '{"data-root": "/mnt/disk"}'),
        ("etc/docker/daemon.json", '{"data-root" : "/mnt/disk", "a syntax error may be why it stopped"}'),
        ("etc/systemd/system/docker.service.d/disk.conf", "ExecStart=/usr/bin/dockerd --data-root=/mnt/disk -H fd://"),
        ("lib/systemd/system/docker.service", "ExecStart=/usr/bin/dockerd --data-root '/mnt/disk'"),
        ("etc/default/docker", 'DOCKER_OPTS="--data-root /mnt/disk"'),
        ("home/ada/.config/docker/daemon.json", '{"data-root": "/mnt/disk"}'),
    ],
)
def test_volume_is_found_in_a_configured_data_directory(tmp_path: Path, file: str, text: str) -> None:
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).write_text(text)
    (tmp_path / "mnt/disk/volumes/shop_db").mkdir(parents=True)

    assert docker_volumes.find_docker_volumes({"shop_db"}) == {"shop_db"}


def test_volume_is_found_through_a_configuration_file_elsewhere(tmp_path: Path) -> None:
    (tmp_path / "etc/default").mkdir(parents=True)
    (tmp_path / "etc/default/docker").write_text('DOCKER_OPTS="--config-file=/etc/engine.json"')
    (tmp_path / "etc/engine.json").write_text('{"data-root": "/mnt/disk"}')
    (tmp_path / "mnt/disk/volumes/shop_db").mkdir(parents=True)

    assert docker_volumes.find_docker_volumes({"shop_db"}) == {"shop_db"}


def test_host_without_data_of_docker_has_no_volume() -> None:
    assert docker_volumes.find_docker_volumes({"shop_db"}) == set()
