"""Pool files name credentials without containing or revealing them."""

from pathlib import Path

import pytest

from lab.cluster import ROOT
from swarmlet.errors import ActionFailed
from swarmlet.features.machines.commands.provisioning.pools import PoolFile, ProviderFile, read_file
from swarmlet.features.machines.providers import create_provider
from swarmlet.features.machines.schema.pools import NodePoolRequest
from swarmlet.features.machines.ssh.declaration import validate_document


def read_credentials(directory: Path, keys: str) -> object:
    file = directory / "pool.yaml"
    file.write_text(f"{{provider: command, max_count: 1, {keys}}}")
    fields = read_file(PoolFile, file).read_fields(file)
    return validate_document(NodePoolRequest, fields).credentials


def test_example_has_valid_provider_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HCLOUD_TOKEN", "a")
    pool = read_file(PoolFile, file := ROOT / "configs/pool.yaml")

    assert create_provider(pool.provider, pool.settings, pool.read_credentials(file))


@pytest.mark.parametrize("kind", [PoolFile, ProviderFile])
def test_unknown_provider_is_refused_with_the_known_ones(tmp_path: Path, kind: type[ProviderFile]) -> None:
    file = tmp_path / "pool.yaml"
    file.write_text("{provider: cellar, max_count: 1}")

    with pytest.raises(ActionFailed, match=r"pool\.yaml: provider: .*'command'"):
        read_file(kind, file)


def test_only_single_line_credentials_lose_their_newline(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("abc\n")
    (tmp_path / "key").write_text("begin\nend\n")

    assert read_credentials(tmp_path, "credentials: [A=token, B=key]") == {"A": "abc", "B": "begin\nend\n"}


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ("credentials: [TOKEN=hunter2]", r"credentials\[0\]: its file cannot be read"),
        ("credentials: [hunter2]", r"credentials\[0\]: its environment variable is not set"),
        ("credentials: {TOKEN: hunter2}", "pool.yaml: credentials: expected a valid list"),
        ("min_count: 2", "exceeds max_count"),
        ("maximum: 2", "pool.yaml: maximum: unknown key"),
    ],
)
def test_mistake_is_located_without_quoting_a_secret(tmp_path: Path, keys: str, problem: str) -> None:
    with pytest.raises(ActionFailed, match=problem) as raised:
        read_credentials(tmp_path, keys)

    assert "hunter2" not in str(raised.value)
