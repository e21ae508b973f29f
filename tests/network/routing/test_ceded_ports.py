"""A port that another program has used is left to it until the next deploy."""

import os
import socket
from pathlib import Path

import pytest

from lab.ports import a_free_port
from swarmlet.dataplane.protocol.table import NO_ROUTE, PublishedAddress
from swarmlet.model.deployments import Deployment
from swarmlet.model.frozen import encode
from swarmlet.model.ids import NodeId, StackName
from swarmlet.network.routing.ceded_ports import CededPorts
from tests.workloads.controllers.certificates_builders import a_state

OTHER_UID = os.geteuid() + 1


class Node:
    """A node whose ingress cannot open its port."""

    def __init__(self, directory: Path, proxy_uid: int = OTHER_UID) -> None:
        self.port = PublishedAddress("", a_free_port())
        self.state = a_state("shop.example.org")
        self.ceded = CededPorts(directory, NodeId("node1"), proxy_uid, "::")

    def listen(self, host: str = "127.0.0.1") -> socket.socket:
        return socket.create_server((host, self.port.port))

    def list_routed_hosts(self) -> set[str]:
        return {port.host_address for port in self.ceded.narrow_routes({self.port: NO_ROUTE})}

    def deploy(self, stack: str) -> None:
        deployment = Deployment(stack=StackName(stack), number=self.state.revision, created_at=0)
        self.state.put(deployment.key, encode(deployment), self.state.revision + 1)

    async def is_ceded(self) -> bool:
        await self.ceded.update(self.state, [self.port], [self.port.port])
        return self.port in self.ceded.ports


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path)


async def test_only_a_deploy_of_a_stack_that_needs_the_free_port_reclaims_it(node: Node) -> None:
    with node.listen():
        assert await node.is_ceded()
        node.deploy("shop")
        assert await node.is_ceded()

    assert await node.is_ceded()
    node.deploy("other")
    assert await node.is_ceded()
    node.deploy("shop")
    assert not await node.is_ceded()


async def test_port_stays_ceded_after_a_reboot(node: Node, tmp_path: Path) -> None:
    with node.listen():
        assert await node.is_ceded()

    node.deploy("shop")
    node.ceded = CededPorts(tmp_path, NodeId("node1"), OTHER_UID, "::")
    await node.ceded.load()

    assert await node.is_ceded()


async def test_port_of_an_earlier_data_plane_is_not_ceded(tmp_path: Path) -> None:
    node = Node(tmp_path, proxy_uid=os.geteuid())

    with node.listen():
        assert not await node.is_ceded()


async def test_port_of_an_outgoing_connection_is_not_ceded(node: Node) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        source = ("127.0.0.1", node.port.port)
        with socket.create_connection(server.getsockname(), source_address=source):
            assert not await node.is_ceded()


async def test_port_is_not_ceded_to_a_program_on_another_address(node: Node) -> None:
    node.port = node.port._replace(host_address="192.0.2.10")  # it fails because the host lacks the address for now

    with node.listen("127.0.0.53"):
        assert not await node.is_ceded()


async def test_port_that_is_taken_on_loopback_moves_to_the_other_addresses(node: Node, tmp_path: Path) -> None:
    with node.listen("127.0.0.53"):
        assert await node.is_ceded()
    hosts = node.list_routed_hosts()
    assert "127.0.0.1" in hosts and not hosts & {"", "127.0.0.53"}

    node.ceded = CededPorts(tmp_path, NodeId("node1"), OTHER_UID, "::")
    await node.ceded.load()
    assert "127.0.0.1" in node.list_routed_hosts(), "also after a reboot, before the program has started"

    assert await node.is_ceded()
    node.deploy("shop")
    assert not await node.is_ceded()
    assert node.list_routed_hosts() == {""}


async def test_localhost_is_left_to_the_other_program_as_a_whole(node: Node) -> None:
    with node.listen("127.0.0.1"):
        assert await node.is_ceded()

    assert not node.list_routed_hosts() & {"127.0.0.1", "::1"}
