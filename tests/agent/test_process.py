"""How an agent starts again within its process."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from swarmlet.agent import process
from swarmlet.cluster.pki.keyring import ClusterKey, KeyRing, save_ring
from swarmlet.cluster.raft.log_filter import LogSuperseded
from swarmlet.cluster.raft.storage import new_lineage
from swarmlet.node.config import Config
from swarmlet.node.config.reading import ConfigFile

CONFIG = """
name = "node1"
address = "127.0.0.1:8421"
data_dir = "{0}/data"
key_file = "{0}/cluster.key"
"""


async def test_a_start_after_a_recovery_takes_the_keys_that_the_cluster_has_now(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = (KeyRing((ClusterKey(bytes([number]) * 32),)) for number in (1, 2))
    save_ring(tmp_path / "cluster.key", old)
    used: list[KeyRing | None] = []

    class Running:
        async def run(self, stop: asyncio.Event) -> None:
            if used == [old]:
                save_ring(tmp_path / "cluster.key", new)
                raise ExceptionGroup("", [LogSuperseded(new_lineage(), new_lineage())])
            stop.set()

    @asynccontextmanager
    async def opened(_config: Config, ring: KeyRing | None, _token: str | None) -> AsyncIterator[Running]:
        used.append(ring)
        yield Running()

    monkeypatch.setattr(process.Agent, "opened", opened)
    monkeypatch.setattr(process, "_set_log_aside", lambda *_: None)
    await process._run(Config.parse(ConfigFile(tmp_path / "node.toml", CONFIG.format(tmp_path))))

    assert used == [old, new]
