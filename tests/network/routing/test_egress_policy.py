"""Tests for which node ports a service's spec opens to its tasks."""

from typing import Any

import msgpack
import pytest
from msgspec.structs import replace

from swarmlet.dataplane.protocol.egress import EgressPolicy
from swarmlet.dataplane.protocol.table import TCP
from swarmlet.model.ids import Address, NodeId
from swarmlet.model.objects import Service, ServiceIp, Subnet
from swarmlet.model.observed import FloatingIpStatus, HostPorts, NodeFacts, ObservedState
from swarmlet.model.service.container import ContainerOptions, NetworkMode
from swarmlet.model.spec import TaskTemplate
from swarmlet.model.state import ClusterState
from swarmlet.network.routing.egress_policy import EgressPolicyBuilder
from swarmlet.network.routing.routes import RouteTable
from tests.dataplane.policy.egress_model import is_port_open
from tests.network.network_builders import ALICE, BOB, a_service, a_state, a_status, a_task, a_template, observed_nodes

HOSTS, FLOATING = {ALICE: "192.0.2.1", BOB: "192.0.2.2"}, "192.0.2.100"
GATEWAY = "10.210.1.1"


def with_options(*ports: tuple[int, int], pod: str = "", **options: Any) -> TaskTemplate:
    return a_template(*ports).model_copy(update={"options": ContainerOptions(**options), "pod": pod})


def declared(name: str, template: TaskTemplate, **keys: Any) -> Service:
    service = a_service(name, template)
    return service.model_copy(update={"spec": service.spec.model_copy(update=keys)})


SERVICES = [
    declared("web", with_options((8080, 80)), fixed_addresses={"shop_default": "172.20.0.2"}),
    declared("exporter", with_options((9100, 9100), network=NetworkMode.HOST)),
    declared("stranger", with_options(), networks={"back": ()}),
    declared("gateway", with_options(extra_hosts=("host.docker.internal:host-gateway",))),
    declared("legacy", with_options(extra_hosts=("db:192.0.2.2",), dns=("192.0.2.1",))),
    declared("cloud", with_options(extra_hosts=("metadata:169.254.169.254",))),
    declared("scraper", with_options(pod="watch"), allow_to_nodes=(8420,)),
    declared("sidecar", with_options(pod="watch")),
]
TASKS = {service.spec.name: a_task(service.spec.name, ALICE, service.spec.template, service.id) for service in SERVICES}


def a_cluster() -> tuple[ClusterState, ObservedState]:
    addresses = [ServiceIp(address=f"10.211.0.{at}", service=service.id) for at, service in enumerate(SERVICES, 5)]
    subnet = Subnet(subnet="10.210.1.0", node=ALICE)
    statuses = [a_status(TASKS[name], (at, Address("127.0.0.1", at))) for name, at in (("web", 80), ("exporter", 9100))]
    facts = NodeFacts(name="", version="", runtime="", cpus=1, memory_bytes=1, configured_vips=(FLOATING,))
    nodes = {
        id_: replace(node, address=Address(HOSTS[id_], 8421), ports=HostPorts(agent=(8420,)), facts=facts)
        for id_, node in observed_nodes({ALICE: statuses, BOB: []}).nodes.items()
    }
    return a_state(*SERVICES, *TASKS.values(), *addresses, subnet), ObservedState(nodes)


def is_open(state: ClusterState, observed: ObservedState, service: str, to: Address) -> bool:
    """Return whether the service's task on Alice's node may connect to a port of a node."""
    routes = RouteTable.from_state(state, observed, ALICE)
    policy = EgressPolicyBuilder(ALICE).update(state, observed, routes, (80, 443))
    is_own_node = to.host in (HOSTS[ALICE], GATEWAY)
    return is_port_open(policy, TASKS[service].service, to, TCP, is_own_node=is_own_node)


@pytest.mark.parametrize(
    ("service", "host", "port", "is_allowed"),
    [
        ("web", HOSTS[ALICE], 22, False),
        ("web", GATEWAY, 22, False),
        ("web", HOSTS[BOB], 8421, False),
        ("web", HOSTS[BOB], 443, False),
        ("web", FLOATING, 22, False),
        ("stranger", FLOATING, 8080, True),
        ("web", HOSTS[ALICE], 9100, True),
        ("web", HOSTS[BOB], 9100, False),
        ("stranger", HOSTS[ALICE], 9100, False),
        ("gateway", GATEWAY, 22, True),
        ("gateway", GATEWAY, 8420, False),
        ("gateway", HOSTS[BOB], 22, False),
        ("legacy", HOSTS[BOB], 5432, True),
        ("legacy", HOSTS[ALICE], 53, True),
        ("scraper", HOSTS[BOB], 8420, True),
        ("sidecar", HOSTS[BOB], 8420, True),
        ("web", "169.254.169.254", 8080, False),
        ("web", "fd00:ec2::254", 80, False),
        ("cloud", "169.254.169.254", 80, True),
    ],
)
def test_node_port_is_reachable_only_when_declared(service: str, host: str, port: int, is_allowed: bool) -> None:
    assert is_open(*a_cluster(), service, Address(host, port)) is is_allowed


def test_fixed_address_is_visible_only_in_its_network() -> None:
    state, observed = a_cluster()

    policy = EgressPolicyBuilder(ALICE).update(state, observed, RouteTable.from_state(state, observed, ALICE), ())

    assert policy.for_service(TASKS["gateway"].service).fixed == {"172.20.0.2": "10.211.0.5"}
    assert policy.for_service(TASKS["stranger"].service).fixed == {}


def test_egress_policy_survives_a_round_trip() -> None:
    state, observed = a_cluster()
    policy = EgressPolicyBuilder(ALICE).update(state, observed, RouteTable.from_state(state, observed, ALICE), ())

    assert EgressPolicy.unpack(msgpack.unpackb(msgpack.packb(policy), use_list=False)) == policy


def test_a_worker_cannot_close_an_outside_address_or_a_port_for_other_nodes() -> None:
    state, observed = a_cluster()
    facts = NodeFacts(
        name="",
        version="",
        runtime="",
        cpus=1,
        memory_bytes=1,
        vips={"198.51.100.7": FloatingIpStatus(is_held=True)},
        configured_vips=("198.51.100.7",),
    )
    lying = replace(observed.nodes[BOB], facts=facts, ports=HostPorts(agent=(5432,), foreign=(8080,)))
    observed = ObservedState({**observed.nodes, BOB: lying})

    policy = EgressPolicyBuilder(ALICE).update(state, observed, RouteTable.from_state(state, observed, ALICE), ())

    assert {*policy.nodes} == {*HOSTS.values(), FLOATING} and 5432 not in policy.agent_ports
    assert [entry.host for entry in policy.taken] == [HOSTS[BOB]]


def test_the_private_address_at_which_a_peer_is_reached_is_closed_too() -> None:
    state, observed = a_cluster()
    nearby = replace(observed.nodes[BOB], verified_address=Address("172.16.0.2", 8421))
    observed = ObservedState({**observed.nodes, BOB: nearby})

    policy = EgressPolicyBuilder(ALICE).update(state, observed, RouteTable.from_state(state, observed, ALICE), ())

    assert {"172.16.0.2", HOSTS[BOB]} <= {*policy.nodes}


def test_a_worker_can_close_one_valid_ipv6_address_and_a_voter_all_of_its_own() -> None:
    state, observed = a_cluster()
    reported = {ALICE: ("2001:db8::1", "} accept", "fe80::1%eth0", "fd00::1"), BOB: ("2001:db8::2", "2001:db8::53")}
    nodes = {id_: replace(node, ports=HostPorts(ipv6_addresses=reported[id_])) for id_, node in observed.nodes.items()}
    observed = ObservedState(nodes)

    policy = EgressPolicyBuilder(ALICE).update(state, observed, RouteTable.from_state(state, observed, ALICE), ())

    assert {*policy.nodes} == {*HOSTS.values(), FLOATING, "2001:db8::1", "fd00::1", "2001:db8::2"}


@pytest.mark.parametrize(("node", "closed", "other"), [(ALICE, GATEWAY, HOSTS[BOB]), (BOB, HOSTS[BOB], HOSTS[ALICE])])
def test_published_port_is_closed_where_another_program_listens(node: NodeId, closed: str, other: str) -> None:
    state, observed = a_cluster()
    observed = ObservedState({**observed.nodes, node: replace(observed.nodes[node], ports=HostPorts(foreign=(8080,)))})

    assert not is_open(state, observed, "stranger", Address(closed, 8080))
    assert is_open(state, observed, "stranger", Address(other, 8080))
