"""The right to form a cluster, given once by each node."""

from pathlib import Path

from drivers_builders import RING, Node

from lab.ports import a_free_address
from swarmlet.drivers.gossip.formation import GRANT, Formation, all_lead_to
from swarmlet.model.ids import NodeId
from swarmlet.security.peer_certificates import PeerCredentials
from swarmlet.storage import DataDirectory
from swarmlet.transport import PeerNetwork

LOST, NEW = NodeId("b" * 16), NodeId("c" * 16)


def test_a_grant_counts_for_the_node_that_its_chain_ends_at() -> None:
    assert all_lead_to("a", {"a": "a", "b": "a", "c": "b", "d": "c"})
    assert not all_lead_to("a", {"a": "a", "b": "b", "c": "b"}), "b is still a candidate"
    assert not all_lead_to("a", {"a": "a", "c": "b"}), "b may have formed a cluster out of sight"
    assert not all_lead_to("a", {"a": "a", "b": None, "c": "b"})


async def test_a_grant_to_a_node_that_will_not_come_back_is_told_with_its_remedy(tmp_path: Path) -> None:
    asked = Node("a", tmp_path, {}, snapshot_every=1_000)
    new = PeerNetwork(NEW, PeerCredentials(RING, NEW), a_free_address(), lambda _: None)
    with DataDirectory.open(tmp_path / "data", "test", "node1") as data:
        data.grant(LOST)
        formation = Formation(2, data, asked.consensus, asked.membership, asked.network)
        assert formation.problems() == ()

        async with asked.network, new:
            assert await new.call(asked.network.address, GRANT, b"", 5.0) == LOST.encode()
            (problem,) = formation.problems()
            assert f"promised node {LOST}" in problem and f"delete {data.grant_file}" in problem

            data.grant_file.unlink()
            assert await new.call(asked.network.address, GRANT, b"", 5.0) == b"granted"
            assert formation.problems() == ()
    asked.storage.close()
