"""The leader's garbage collection loop, on a real single-node cluster."""

import asyncio
import time
from pathlib import Path

import pytest

from swarmlet._util.waiting import subscribe_to_signals
from swarmlet.api.access.forwarding import NETWORK
from swarmlet.cluster.duty import DutyRunner
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.features.images import collector
from swarmlet.features.images.catalog.garbage import SHORT_RETENTION, Retention
from swarmlet.features.images.catalog.manifests import compute_digest
from swarmlet.features.images.services import ImageServices
from swarmlet.model.observed import NODE_PROBLEMS_KEY, DiskReading, NodeAlertReadings, NodeProblems
from tests.api.access.access_builders import WITHIN_S, a_guarded_api
from tests.api.api_builders import TOKEN
from tests.features.images.oci_builders import CONFIG
from tests.features.images.registry.registry_builders import Registry


@pytest.mark.parametrize("disk", ["ample", "filling", "nearly full"])
async def test_leader_collects_untagged_images_once_they_are_old_or_a_disk_is_filling(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, disk: str
) -> None:
    monkeypatch.setattr(collector, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(collector, "COLLECTION_INTERVAL_S", 0.01 if disk == "ample" else 1e9)
    async with a_guarded_api(tmp_path) as api, asyncio.timeout(WITHIN_S), asyncio.TaskGroup() as group:
        consensus, registry, ahead_s = api.agent.consensus, Registry(api.session, TOKEN), 0.0
        clocks = VoterClocks(consensus, api.app[NETWORK], lambda: time.time() + ahead_s)
        images = api.agent.get(ImageServices)
        duty = collector.build_collection_duty(api.agent.membership, images.maintenance.has_reported_pressure)
        running = group.create_task(DutyRunner(duty, consensus, clocks).run())
        await registry.push_image("shop/web", b"old", "1")
        new = await registry.push_image("shop/web", b"new", "1")
        assert len(consensus.replica.state.image_blobs) == 5

        ahead_s = (Retention() if disk == "ample" else SHORT_RETENTION).upload_s + 1
        if disk == "nearly full":
            images.store.min_free_bytes = 1 << 60
            await images.maintenance.sweep()
        elif disk == "filling":
            readings = NodeAlertReadings(disk=DiskReading(path="/", free_bytes=0, full_in_s=0))
            api.agent.membership.publish(NODE_PROBLEMS_KEY, NodeProblems(readings=readings))

        with subscribe_to_signals(consensus.replica.changed) as changed:
            while consensus.replica.state.image_blobs.keys() != set(map(compute_digest, (CONFIG, b"new", new))):
                changed.clear()
                await changed.wait()
        running.cancel()
