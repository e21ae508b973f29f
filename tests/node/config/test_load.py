from pathlib import Path

import pytest

from swarmlet.model.observed import Address
from swarmlet.node.config import ApiSettings, Config, ConfigError
from swarmlet.node.config.settings import default_data_dir
from tests.node.config.config_builders import LOOPBACK, a_config


def test_a_name_and_an_address_are_enough() -> None:
    config = a_config()

    assert (config.name, config.cluster, config.address) == ("node1", "swarmlet", Address("127.0.0.1", 8421))
    assert config.api.listen == Address("127.0.0.1", 8420)
    assert (config.bootstrap, config.join, config.labels) == (False, (), {})
    assert (config.timeouts.election_scale, config.runtime.workers) == (1, 4)


def test_default_paths_derive_from_the_data_directory() -> None:
    config = a_config('data_dir = "/srv/swarm"\n')

    assert config.api.unix == Path("/srv/swarm/api.sock")
    assert config.runtime.images_dir == Path("/srv/swarm/images")


def test_a_config_made_in_python_is_completed_in_the_same_way() -> None:
    config = Config(
        name="node1", address=Address("127.0.0.1", 1), data_dir=Path("/d"), api=ApiSettings(token_file=None)
    )

    assert config.api.unix == Path("/d/api.sock")
    assert config.runtime.images_dir == Path("/d/images")


def test_default_data_directory_differs_for_root_and_other_users() -> None:
    assert default_data_dir("node1", 0) == Path("/var/lib/swarmlet")
    assert default_data_dir("node1", 1000) == Path("~/.local/share/swarmlet/node1")


def test_relative_paths_start_at_the_file_and_a_tilde_is_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/someone")
    file = tmp_path / "node.toml"
    file.write_text(LOOPBACK + 'data_dir = "data"\napi.token_file = "~/token"\n[runtime]\nimages_dir = "/images"\n')

    config = Config.load(file)

    assert config.data_dir == tmp_path / "data"
    assert config.api.unix == tmp_path / "data" / "api.sock"
    assert config.api.token_file == Path("/home/someone/token")
    assert config.runtime.images_dir == Path("/images")
    assert [entry.name for entry in tmp_path.iterdir()] == ["node.toml"], "loading writes nothing"


def test_a_relative_file_name_still_makes_absolute_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "node.toml").write_text(LOOPBACK + 'data_dir = "data"\n')
    monkeypatch.chdir(tmp_path)

    assert Config.load(Path("node.toml")).data_dir == tmp_path / "data"


def test_an_empty_unix_socket_path_means_none() -> None:
    assert a_config('[api]\nunix = ""\n').api.unix is None


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("127.0.0.1", Address("127.0.0.1", 8421)),
        ("127.0.0.1:9000", Address("127.0.0.1", 9000)),
        ("::1", Address("::1", 8421)),
        ("[::1]", Address("::1", 8421)),
        ("[0::1]:9000", Address("::1", 9000)),
    ],
)
def test_addresses_default_to_the_peer_port(written: str, meant: Address) -> None:
    config = a_config(f'join = ["{written}", "127.0.0.9"]\n')

    assert config.join[0] == meant


@pytest.mark.parametrize(
    ("written", "size_bytes"), [("1024", 1024), ('"512MiB"', 512 * 1024**2), ('"4g"', 4 * 1024**3), ('"1.5 KB"', 1536)]
)
def test_memory_is_bytes_or_a_size(written: str, size_bytes: int) -> None:
    assert a_config(f"[resources]\nmemory = {written}\n").resources.memory == size_bytes


def test_missing_file_error_names_the_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as refused:
        Config.load(tmp_path / "none.toml")

    assert str(refused.value) == f"{tmp_path}/none.toml: can't be read: No such file or directory"


def test_binary_or_oversized_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a.toml").write_bytes(b"name = 1\n\xff\xfe")
    (tmp_path / "b.toml").write_bytes(b"#" * (1024 * 1024 + 1))

    with pytest.raises(ConfigError, match=r"a\.toml:2: is not UTF-8 text"):
        Config.load(tmp_path / "a.toml")
    with pytest.raises(ConfigError, match=r"b\.toml: is larger than 1 MiB"):
        Config.load(tmp_path / "b.toml")


def test_bundled_configs_load() -> None:
    configs = Path(__file__).parents[3] / "configs"
    nodes = [Config.load(configs / f"node{number}.toml") for number in (1, 2, 3)]

    assert Config.load(configs / "single.toml").bootstrap
    assert [node.address.host for node in nodes] == ["10.77.0.1", "10.77.0.2", "10.77.0.3"]
    assert [node.bootstrap for node in nodes] == [True, False, False]
    for node in nodes[1:]:
        assert set(node.join) == {other.address for other in nodes} - {node.address}
    assert len({node.data_dir for node in nodes}) == 3


def test_named_devices_are_counted() -> None:
    gpus = '["vendor.com/gpu=0", { name = "/dev/dri/1", id = "b" }, { name = "/dev/dri/2" }]'
    config = a_config(f"[resources]\ndevices = {{ gpu = {gpus}, licence = 3, none = [] }}\n")

    assert config.resources.device_counts == {"gpu": 3, "licence": 3, "none": 0}
    assert config.resources.named_devices == {
        "gpu": {"vendor.com/gpu=0": "vendor.com/gpu=0", "b": "/dev/dri/1", "/dev/dri/2": "/dev/dri/2"},
        "none": {},
    }
