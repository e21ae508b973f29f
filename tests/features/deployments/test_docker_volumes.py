"""Docker's volumes are found although its daemon does not answer. `tests/system/test_adoption.py` runs the daemon."""

from pathlib import Path

import pytest

from swarmlet.client import ApiClient
from swarmlet.errors import ActionFailed
from swarmlet.features.deployments.commands import docker_volumes
from swarmlet.features.deployments.commands.docker_volumes import Search
from swarmlet.features.projects.commands.compose_files import read_compose_files


@pytest.fixture(autouse=True)
def stopped_docker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/docker.sock")
    monkeypatch.setattr(docker_volumes, "ROOT", tmp_path)


@pytest.mark.parametrize(
    "data_root", ["var/lib/docker", "var/snap/docker/common/var-lib-docker", "home/ada/.local/share/docker"]
)
def test_volume_of_a_stopped_daemon_is_found_on_disk(tmp_path: Path, data_root: str) -> None:
    (tmp_path / data_root / "volumes/shop_db").mkdir(parents=True)

    assert docker_volumes.find_docker_volumes({"shop_db", "shop_cache"}) == Search({"shop_db"})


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

    assert docker_volumes.find_docker_volumes({"shop_db"}) == Search({"shop_db"})


def test_volume_is_found_through_a_configuration_file_elsewhere(tmp_path: Path) -> None:
    (tmp_path / "etc/default").mkdir(parents=True)
    (tmp_path / "etc/default/docker").write_text('DOCKER_OPTS="--config-file=/etc/engine.json"')
    (tmp_path / "etc/engine.json").write_text('{"data-root": "/mnt/disk"}')
    (tmp_path / "mnt/disk/volumes/shop_db").mkdir(parents=True)

    assert docker_volumes.find_docker_volumes({"shop_db"}) == Search({"shop_db"})


def test_host_without_data_of_docker_has_no_volume() -> None:
    assert docker_volumes.find_docker_volumes({"shop_db"}) == Search(set())


@pytest.mark.parametrize("path", ["etc/docker/daemon.json", "etc/systemd/system/docker.service.d", "var/lib/docker"])
def test_unreadable_path_does_not_count_as_no_data(tmp_path: Path, path: str) -> None:
    (tmp_path / path).parent.mkdir(parents=True)
    (tmp_path / path).symlink_to(tmp_path / path)  # not even root can read this

    assert f"{tmp_path / path}" in docker_volumes.find_docker_volumes({"shop_db"}).obstacle


def test_first_deploy_is_refused_while_the_daemon_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "docker").write_text("#!/bin/sh\nexec /bin/sleep 60")
    (tmp_path / "docker").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(docker_volumes, "DOCKER_TIMEOUT_S", 0.05)
    (tmp_path / "compose.yaml").write_text("{services: {db: {image: db, volumes: ['db:/db']}}, volumes: {db: {}}}")
    stack, project = read_compose_files([tmp_path / "compose.yaml"], stack="shop")
    client = ApiClient(f"unix://{tmp_path}/api.sock")
    monkeypatch.setattr(client, "call", lambda _endpoint: [])  # the cluster has no stacks and no volumes

    with pytest.raises(ActionFailed, match=r"may have data for shop here in shop_db, but its daemon does not respond"):
        docker_volumes.check_docker_volumes(client, stack, project, [])
    docker_volumes.check_docker_volumes(client, stack, project, ["detaches-data:shop_db"])
