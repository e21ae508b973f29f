"""Whoever leads sees to the cluster's own authority, and to the keys that secrets are sealed with."""

import asyncio
import time
from pathlib import Path

from swarmlet.cluster.pki.keyring import ClusterKey
from swarmlet.cluster.pki.vault import Vault, rests_on
from swarmlet.model.frozen import encode
from swarmlet.model.releases.features import FEATURE_LEVEL, FeatureLevel
from swarmlet.model.releases.versions import LEVEL
from swarmlet.model.transaction import Transaction, put
from swarmlet.network.certificates.core.hosts import own_authority
from swarmlet.network.certificates.leader import CertificateKeeper
from tests.cluster.drivers_builders import RING, nodes, until
from tests.workloads.controllers.certificates_builders import a_service

NEW = ClusterKey(b"n" * 32)


async def test_an_authority_comes_with_the_first_route_and_its_key_follows_the_ring(tmp_path: Path) -> None:
    async with nodes(tmp_path, 1) as made:
        consensus, ring = (await made.led()).consensus, RING
        state = consensus.replica.state
        state.put(FEATURE_LEVEL, encode(FeatureLevel(level=LEVEL)), 0)
        vault = Vault(lambda: ring)
        keeper = CertificateKeeper(consensus, vault, "test", None, time.time)
        running = asyncio.create_task(keeper.run())

        service = a_service("localhost")
        await consensus.submit(Transaction((), (put(service.key, service),)))
        await until(lambda: own_authority(state))
        assert rests_on(state, ring, RING.primary.id)

        ring = ring.with_key(NEW)
        keeper.ring_changed.set()
        await until(lambda: not rests_on(state, ring, RING.primary.id))

        assert keeper.problems() == []
        running.cancel()
        await asyncio.wait([running])
