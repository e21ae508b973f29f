"""Saving a pool checks it with its provider."""

import pytest

from swarmlet.cluster.pki.vault import Vault
from swarmlet.features.pools.changes import check_pool
from swarmlet.model.machines import NodePool
from swarmlet.workloads.admission import AdmissionError
from swarmlet.workloads.controllers.outcome import ReconcileInput
from tests.features.machines.providers.endpoint import serve
from tests.features.machines.providers.test_hetzner import READ_ONLY_TOKEN, Cloud
from tests.workloads.controllers.controllers_builders import FakeCluster


async def test_a_pool_whose_token_cannot_create_servers_is_not_saved() -> None:
    cluster = FakeCluster.of("a")
    inputs = ReconcileInput(cluster.state, cluster.observed, cluster.now)

    with serve(Cloud().respond) as url:
        settings = {"sizes": ["cx23"], "locations": ["fsn1"], "endpoint": url}
        pool = NodePool(name="pool", provider="hetzner", settings=settings, offers=(), max_count=1)
        with pytest.raises(AdmissionError, match=r"pool was not saved: hetzner: .*\(token_readonly\)"):
            await check_pool(inputs, Vault(), pool, {"HCLOUD_TOKEN": READ_ONLY_TOKEN})
