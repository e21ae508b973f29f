"""The leader's garbage collection loop, on a real single-node cluster."""

import asyncio
import time
from pathlib import Path

import pytest

from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.api.access.forwarding import NETWORK
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.images import collector
from swarmlet.images.catalog.garbage import Retention
from swarmlet.images.catalog.manifests import compute_digest
from tests.api.access.access_builders import WITHIN_S, a_guarded_api
from tests.api.api_builders import TOKEN
from tests.api.registry.registry_builders import Registry
from tests.images.oci_builders import CONFIG


async def test_leader_collects_untagged_images_once_they_are_old(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(collector, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(collector, "COLLECTION_INTERVAL_S", 0.01)
    async with a_guarded_api(tmp_path) as api, asyncio.timeout(WITHIN_S), asyncio.TaskGroup() as group:
        consensus, registry, ahead_s = api.peer.consensus, Registry(api.session, TOKEN), 0.0
        clocks = VoterClocks(consensus, api.app[NETWORK], lambda: time.time() + ahead_s)
        running = group.create_task(collector.ImageCollector(consensus, api.peer.membership, clocks).run())
        await registry.push_image("shop/web", b"old", "1")
        new = await registry.push_image("shop/web", b"new", "1")
        assert len(consensus.replica.state.image_blobs) == 5

        ahead_s = Retention().upload_s + 1

        with subscribe_to_signals(consensus.replica.changed) as changed:
            while consensus.replica.state.image_blobs.keys() != set(map(compute_digest, (CONFIG, b"new", new))):
                changed.clear()
                await changed.wait()
        running.cancel()
