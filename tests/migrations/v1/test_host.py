"""Tests for the conversion of the files that version 1 has left on a host."""

import errno
import itertools
import json
import os
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from swarmlet.cluster.pki.trust_file import BadTrustFile, load_trust_bundle
from swarmlet.features.volumes.snapshots.lifetimes import CollectionFacts, select_expired
from swarmlet.features.volumes.storage import disk
from swarmlet.features.volumes.storage.marker import Marker
from swarmlet.migrations.v1 import COMMIT, host, markers
from swarmlet.model.state import ClusterState
from swarmlet.model.volumes import SnapshotInfo, Volume, VolumeOptions
from swarmlet.node.config import Config
from swarmlet.node.config.live import load_applied_config
from swarmlet.node.config.loader import ConfigFile

RECORDING = Path(__file__).parents[2] / "compatibility" / COMMIT / "node.tar.xz"
OLD_NAMES = ("before-revision-3-45", "before-deployment-3-45", "before-epoch-2", "point-1798837374", "monday")
PRESENT_NAMES = ["before-deployment-3-45", "before_deployment-3-45", "before-epoch-2", "point-1798837374", "monday"]


class PowerCut(BaseException):
    """Ends a conversion at an arbitrary point."""


def unpack_node(directory: Path, snapshot_names: tuple[str, ...] = OLD_NAMES) -> Config:
    """Unpack the recorded node, and give its volume snapshots."""
    with tarfile.open(RECORDING) as archive:
        files = [member for member in archive if member.isfile() and "backups" not in member.name]
        for member in files:
            content = archive.extractfile(member)
            assert content is not None
            (directory / member.name).parent.mkdir(parents=True, exist_ok=True)
            (directory / member.name).write_bytes(content.read())
    text = f'name = "node1"\naddress = "127.0.0.1:1"\ndata_dir = "{directory}/data"\napi.unix = ""'
    config = Config.parse(ConfigFile(directory / "node.toml", text))

    marker = json.loads(find_marker(config).read_bytes())
    data = marker["trees"][0]
    for number, name in enumerate(snapshot_names):
        marker["trees"].append({**data, "directory": f"{number:012x}", "kind": "snapshot", "name": name})
    find_marker(config).write_text(json.dumps(marker))
    return config


def find_marker(config: Config) -> Path:
    return min(config.volumes.dir.glob(f"*/{disk.MARKER_NAME}"))


def list_snapshot_names(config: Config) -> list[str]:
    trees = Marker.model_validate_json(find_marker(config).read_bytes()).trees
    return [tree.name for tree in trees if tree.name]


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def convert(config: Config) -> None:
    host.prepare(config.data_dir)
    host.finish(config)


def test_prepare_lets_the_agent_read_its_trust_and_settings_and_changes_no_other_file(tmp_path: Path) -> None:
    config = unpack_node(tmp_path)
    settings = json.loads((config.data_dir / "settings.json").read_bytes())
    settings["values"]["ingress.acme.dns_command"] = '"/etc/swarmlet/dns"'
    (config.data_dir / "settings.json").write_text(json.dumps(settings))
    originals = read_files(tmp_path)
    with pytest.raises(BadTrustFile):
        load_trust_bundle(config.data_dir)
    assert host.is_version_1(config.data_dir)
    assert read_files(tmp_path) == originals

    host.prepare(config.data_dir)

    assert not host.is_version_1(config.data_dir)
    assert [identity.name for identity in load_trust_bundle(config.data_dir).identities] == ["node1"]
    assert load_applied_config(config).alerts.disk_hours == 5
    changed = {path for path, content in read_files(tmp_path).items() if originals.get(path) != content}
    assert changed == {Path("data", name) for name in host.PREPARED_FILES}


@pytest.mark.parametrize("content", [None, b"", b"[]", b'{"identities": [1, {"keys": 2}]}', b"\xff"])
def test_a_missing_or_damaged_trust_file_is_not_version_1(tmp_path: Path, content: bytes | None) -> None:
    if content is not None:
        (tmp_path / "trust.json").write_bytes(content)

    assert not host.is_version_1(tmp_path)


def test_only_the_snapshots_of_deployments_get_their_prefix_and_expire(tmp_path: Path) -> None:
    config = unpack_node(tmp_path)

    convert(config)
    convert(config)

    assert list_snapshot_names(config) == PRESENT_NAMES
    snapshots = [SnapshotInfo(name=name, created_at=0.0, epoch=1) for name in PRESENT_NAMES[:2]]
    volume = Volume(name="db", id="db", stack="shop", node="n1", created_at=0)
    assert select_expired(CollectionFacts(ClusterState(), volume, snapshots, 1e9, VolumeOptions())) == [
        "before-deployment-3-45"
    ]


def test_a_renamed_snapshot_takes_no_name_that_is_in_use(tmp_path: Path) -> None:
    config = unpack_node(tmp_path, ("before-deployment-x", "before_deployment-x"))

    convert(config)

    assert list_snapshot_names(config) == ["before_deployment-000000000000", "before_deployment-x"]


def test_a_damaged_marker_stays_and_stops_no_other_volume(tmp_path: Path) -> None:
    config = unpack_node(tmp_path)
    damaged = config.volumes.dir / "zz" / disk.MARKER_NAME
    damaged.parent.mkdir()
    damaged.write_text('{"trees": [')

    convert(config)

    assert damaged.read_text() == '{"trees": ['
    assert list_snapshot_names(config) == PRESENT_NAMES


def test_the_reserve_makes_room_for_a_marker_on_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = unpack_node(tmp_path)
    reserve = config.volumes.dir / disk.RESERVE_NAME
    reserve.touch()

    def sync(_descriptor: int) -> None:
        if reserve.exists():
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", sync)
    markers.convert_markers(config.volumes.dir)

    assert list_snapshot_names(config) == PRESENT_NAMES


def cut_power_at(sync_number: int) -> Callable[[int], None]:
    numbers = itertools.count()

    def sync(_descriptor: int) -> None:
        if next(numbers) == sync_number:
            raise PowerCut

    return sync


def test_a_conversion_that_is_interrupted_at_any_write_ends_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    convert(unpack_node(tmp_path / "whole"))

    for sync_number in range(100):
        config = unpack_node(tmp_path / str(sync_number))
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", cut_power_at(sync_number))
            try:
                convert(config)
                break
            except PowerCut:
                pass
        convert(config)
        assert read_files(tmp_path / str(sync_number)) == read_files(tmp_path / "whole")

    assert sync_number >= 4, "the trust file and the marker are each synced with their directory"
