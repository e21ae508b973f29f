"""Which addresses count as healthy."""

import pytest
from msgspec.structs import replace

from swarmlet.features.ingress.dns_failover.core.health import Addresses, AddressHealth
from swarmlet.features.ingress.dns_failover.leader import observe_addresses
from swarmlet.model.ids import Address, NodeId
from swarmlet.model.objects import Drain, NodeStatus
from swarmlet.model.observed import HostPorts, NodeConnectivity
from swarmlet.model.reboots import RebootStep
from swarmlet.node.config.settings import IngressSettings
from tests.workloads.controllers.controllers_builders import FakeCluster

NODE = NodeId("a")
BEHIND_NAT = NodeConnectivity(other_addresses=(Address("192.0.2.1", 1), Address("172.17.0.1", 1)))
ADDRESSES = {"10.0.0.1", "192.0.2.1"}


def observe(stored: dict, gossip: dict, **settings: object) -> Addresses:
    cluster = FakeCluster.of(NODE)
    cluster.settle()
    cluster.commit(cluster.state.nodes[NODE].build_update(**stored))
    fields = {"address": Address("10.0.0.1", 1), "connectivity": BEHIND_NAT}
    cluster.nodes[NODE] = replace(cluster.nodes[NODE], **fields | gossip)
    return observe_addresses(AddressHealth(0), cluster.state, cluster.observed, IngressSettings(**settings), 100)


@pytest.mark.parametrize("stored", [{}, {"cordoned": True}, {"reboot_step": RebootStep.RECOVERING}])
def test_serving_node_has_its_advertised_and_public_addresses(stored: dict) -> None:
    assert observe(stored, {}).healthy == ADDRESSES


@pytest.mark.parametrize(
    ("stored", "gossip"),
    [
        ({"status": NodeStatus.DOWN}, {}),
        ({"status": NodeStatus.LEFT}, {}),
        ({"cordoned": True, "drain": Drain(since=0)}, {}),
        ({"reboot_step": RebootStep.EVACUATING}, {}),
        ({}, {"ports": HostPorts(others=(443,))}),
        ({}, {"facts": None}),
    ],
)
def test_node_that_does_not_serve_is_owned_but_not_healthy(stored: dict, gossip: dict) -> None:
    addresses = observe(stored, gossip)

    assert (addresses.own, addresses.healthy) == (ADDRESSES, set())
    assert (addresses.recently_healthy is None) == ("facts" in gossip)


def test_node_outside_the_ingress_has_no_addresses() -> None:
    assert not observe({}, {}, nodes=("b",)).own
    assert not observe({}, {"connectivity": NodeConnectivity(is_outbound_only=True)}).own
