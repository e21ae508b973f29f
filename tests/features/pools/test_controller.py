"""The request that the leader sends to a provider."""

from msgspec.structs import replace

from swarmlet.features.pools.controller import _build_request
from swarmlet.features.pools.core import Purchase
from swarmlet.model.ids import Address
from swarmlet.model.machines import Machine, MachineOffer, MachineState, NodePool
from swarmlet.model.observed import OTHER_ADDRESSES_MAX, NodeConnectivity
from swarmlet.model.releases.archives import ClusterReleases, StoredRelease
from swarmlet.model.transaction import Transaction, build_write
from swarmlet.workloads.controllers.outcome import ReconcileInput
from tests.workloads.controllers.controllers_builders import FakeCluster


def test_a_new_server_gets_every_address_of_every_voter() -> None:
    cluster = FakeCluster.of("a", "b", "c", "d", "e")
    expected = []
    for number, node in enumerate(cluster.nodes.values()):
        others = tuple(Address(f"10.{number}.{index}.2", 8421) for index in range(OTHER_ADDRESSES_MAX))
        public = Address(f"192.0.2.{number}", 8421)
        cluster.nodes[node.id] = replace(node, address=public, connectivity=NodeConnectivity(other_addresses=others))
        expected += [public, *others]
    release = StoredRelease(
        digest="a" * 64, size_bytes=1, id="1", version="1", feature_level=1, targets=(), manifest=""
    )
    cluster.commit(build_write(ClusterReleases(current=release), None))
    offer = MachineOffer(size="small", cpus=1, memory_bytes=1 << 30)
    pool = NodePool(name="pool", provider="command", offers=(offer,), max_count=1)
    machine = Machine(id="m", pool="pool", offer=offer, state=MachineState.REQUESTED, since=0, reason="")
    inputs = ReconcileInput(cluster.state, cluster.observed, cluster.now, voters=frozenset(cluster.nodes))

    request = _build_request(Purchase(pool, machine, Transaction((), ())), inputs, f"swjoin1-{'a' * 64}-{'b' * 32}")

    for document in (request.user_data, request.setup_script):
        assert [address for address in expected if str(address) not in document] == []
