"""The right to form a cluster, given once by each node."""

import asyncio
import socket
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from lab.ports import a_free_address
from swarmlet.cluster.gossip.formation import GRANT, Formation, backers
from swarmlet.cluster.pki.peer_certificates import PeerCredentials
from swarmlet.cluster.raft.storage import DataDirectory
from swarmlet.cluster.transport import PeerNetwork
from swarmlet.model.ids import Address, NodeId
from swarmlet.model.observed import FACTS_KEY, NodeFacts
from tests.cluster.drivers_builders import RING, Node, until

LOST, NEW = NodeId("b" * 16), NodeId("c" * 16)


def test_a_grant_counts_for_the_node_that_its_chain_ends_at() -> None:
    assert backers("a", {"a": "a", "b": "a", "c": "b", "d": "c"}) == {"a", "b", "c", "d"}
    assert backers("a", {"a": "a", "b": "b", "c": "b"}) == {"a"}, "b is still a candidate"
    assert backers("a", {"a": "a", "c": "b"}) == {"a"}, "b may have formed a cluster out of sight"
    assert backers("a", {"a": "a", "b": None, "c": "b"}) == {"a"}


async def test_two_who_have_not_heard_of_each_other_form_one_cluster_if_they_share_a_join_address(
    tmp_path: Path,
) -> None:
    addresses: dict[NodeId, Address] = {}
    nodes = [Node(name, tmp_path, addresses, snapshot_every=1_000) for name in "ab"]
    join = (*addresses.values(), a_free_address())  # nobody is at the last one
    async with AsyncExitStack() as stack:
        formations = []
        for node in nodes:
            stack.callback(node.storage.close)
            data = stack.enter_context(DataDirectory.open(tmp_path / node.id, "test", "node1"))
            formations.append(Formation(1, join, data, node.consensus, node.membership, node.network))
            node.membership.publish(FACTS_KEY, a_waiting_node())
            await stack.enter_async_context(node.network)

        with capture_logs() as told:
            running = [asyncio.create_task(formation.run()) for formation in formations]
            await until(lambda: any(task.done() for task in running))
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)

        assert [each["node"] for each in told if each["event"] == "cluster_bootstrapped"] == [nodes[0].id]
        assert data.granted_to() == nodes[0].id


def a_waiting_node() -> NodeFacts:
    return NodeFacts(
        name="node1", version="0", runtime="process", architecture="x86_64", cpus=1, memory_bytes=1, bootstrap_expect=1
    )


async def test_a_grant_to_a_node_that_will_not_come_back_is_told_with_its_remedy(tmp_path: Path) -> None:
    asked = Node("a", tmp_path, {}, snapshot_every=1_000)
    new = PeerNetwork(NEW, PeerCredentials(RING, NEW), a_free_address(), lambda _: None)
    with DataDirectory.open(tmp_path / "data", "test", "node1") as data:
        data.grant(LOST)
        formation = Formation(2, (), data, asked.consensus, asked.membership, asked.network)
        assert formation.problems() == ()

        async with asked.network, new:
            assert await new.call(asked.network.address, GRANT, b"", 5.0) == LOST.encode()
            (problem,) = formation.problems()
            assert f"promised node {LOST}" in problem and f"delete {data.grant_file}" in problem

            data.grant_file.unlink()
            assert await new.call(asked.network.address, GRANT, b"", 5.0) == b"granted"
            assert formation.problems() == ()
    asked.storage.close()


async def test_whoever_takes_the_connection_at_a_join_address_and_does_not_answer_has_not_agreed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmlet.cluster.transport.dial.HANDSHAKE_TIMEOUT_S", 0.05)
    node = Node("a", tmp_path, {}, snapshot_every=1_000)
    async with AsyncExitStack() as stack:
        stack.callback(node.storage.close)
        data = stack.enter_context(DataDirectory.open(tmp_path / "data", "test", "node1"))
        busy = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        formation = Formation(1, [Address(*busy.getsockname())], data, node.consensus, node.membership, node.network)
        node.membership.publish(FACTS_KEY, a_waiting_node())
        await stack.enter_async_context(node.network)

        with capture_logs() as told:
            async with asyncio.TaskGroup() as group:
                group.create_task(formation.run())
                await until(lambda: told)
                assert told[0]["event"] == "formation_grant_not_given" and not node.consensus.formed
                busy.close()
                await until(lambda: node.consensus.formed)
