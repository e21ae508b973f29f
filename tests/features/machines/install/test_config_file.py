"""The address in the configuration that `init` and `join` write."""

from pathlib import Path

from swarmlet.model.ids import Address
from swarmlet.node.config.planned import PlannedConfig
from swarmlet.node.config.rules import is_wildcard


def test_address_is_not_pinned_by_default(tmp_path: Path) -> None:
    config = PlannedConfig(tmp_path / "node.toml", [], join=[Address("127.0.0.2", 8421)]).config

    assert is_wildcard(config.address.host) and config.advertise is None


def test_local_address_is_pinned(tmp_path: Path) -> None:
    config = PlannedConfig(tmp_path / "node.toml", ["address=127.0.0.1"]).config

    assert (config.address, config.advertise) == (Address("127.0.0.1", 8421), None)


def test_address_on_no_interface_is_advertised_also_in_a_second_run(tmp_path: Path) -> None:
    PlannedConfig(tmp_path / "node.toml", ["address=192.0.2.7:9000"]).write()

    config = PlannedConfig(tmp_path / "node.toml", ["address=192.0.2.7:9000"]).config

    assert is_wildcard(config.address.host) and config.address.port == 9000
    assert config.advertise == Address("192.0.2.7", 9000)
