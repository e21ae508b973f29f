"""Planning with the results of probes, on a model of a network."""

from collections.abc import Callable, Sequence
from ipaddress import ip_address
from typing import Any

import pytest

from swarmlet.errors import ActionFailed
from swarmlet.features.machines.ssh.declaration import HOSTS_MAX, DeclaredHost
from swarmlet.features.machines.ssh.facts import HostFacts
from swarmlet.features.machines.ssh.planning import HostPlan, Member, SetupInputs, list_peers, plan_hosts
from swarmlet.features.machines.ssh.reach import CLUSTER, HUBS_MAX, Peer, Port, Probe, Reach, list_probes
from swarmlet.model.identity import NodeRole
from swarmlet.model.ids import is_private_address
from tests.features.machines.ssh.test_planning import a_host

Host = tuple[DeclaredHost, HostFacts]
ALL_PORTS = "TCP 8421, TCP 8422 and UDP 8421"
HOME_ADDRESS = ip_address("192.168.1.10")
VOTER = Member("id", "voter", None, NodeRole.VOTER, "", Peer("voter", (ip_address("198.18.0.99"),), is_new=False))


def behind_nat(name: str, number: int, **declared: Any) -> Host:
    addresses = {"addresses": (HOME_ADDRESS,), "routed_address": HOME_ADDRESS}
    return a_host(number, declared, hostname=name, nat_address=ip_address(f"198.18.0.{number}"), **addresses)


def crosses_the_internet(probe: Probe) -> bool:
    return not is_private_address(str(probe.address)) and not probe.target.name.startswith("home")


def plan(
    hosts: Sequence[Host], is_blocked: Callable[[Probe], bool] = lambda _: False, members: Sequence[Member] = (),
    arrives: Callable[[Probe], bool] = crosses_the_internet,
) -> list[HostPlan]:  # fmt: skip
    inputs = SetupInputs(members, creates_cluster=not members)
    drafts = plan_hosts(hosts, inputs)
    peers = list_peers([(draft, facts) for draft, (_, facts) in zip(drafts, hosts, strict=True)], members)
    results = {probe: arrives(probe) and not is_blocked(probe) for probe in list_probes(peers)}
    return plan_hosts(hosts, inputs._replace(reach=Reach(results, "" if members else drafts[0].name)))


@pytest.mark.parametrize("members", [[], [VOTER]])
def test_homes_become_workers_and_leave_the_votes_to_reachable_hosts(members: list[Member]) -> None:
    plans = plan([a_host(1), behind_nat("home1", 2), behind_nat("home2", 3), behind_nat("cloud", 4)], members=members)

    assert [(plan.role, plan.is_outbound_only, plan.address, plan.is_address_fixed) for plan in plans] == [
        ("voter", False, "203.0.113.1", False),
        ("node", True, "192.168.1.10", False),
        ("node", True, "192.168.1.10", False),
        ("voter", False, "198.18.0.4", True),
    ]


def test_public_address_is_not_advertised_if_only_the_private_network_works() -> None:
    hosts = [a_host(number, nat_address=ip_address(f"198.18.0.{number}")) for number in (1, 2)]

    plans = plan(hosts, arrives=lambda probe: is_private_address(str(probe.address)))

    assert [(plan.role, plan.is_address_fixed) for plan in plans] == [("voter", False)] * 2


@pytest.mark.parametrize(
    ("port", "named"), [(Port.AGENT, "TCP 8421"), (Port.RELAY, "TCP 8422"), (Port.GOSSIP, "UDP 8421")]
)
@pytest.mark.parametrize(("members", "source"), [([], "host1"), ([VOTER], "(host1|the cluster)")])
def test_host_with_one_closed_port_is_refused(port: Port, named: str, members: list[Member], source: str) -> None:
    problem = rf"\Aroot@host2: {source} cannot reach host2 at 203.0.113.2 on {named}: allow {ALL_PORTS} .*\Z"

    with pytest.raises(ActionFailed, match=problem):
        plan([a_host(1), a_host(2)], lambda probe: (probe.target.name, probe.port) == ("host2", port), members)


def test_closed_port_on_the_private_address_counts_because_agents_prefer_that_address() -> None:
    def arrives(probe: Probe) -> bool:
        return (str(probe.address), probe.port) != ("10.0.0.2", Port.RELAY)

    with pytest.raises(ActionFailed, match=r"at 10\.0\.0\.2 on TCP 8422"):
        plan([a_host(1), a_host(2)], arrives=arrives)


def test_host_that_cannot_reach_the_voters_is_refused() -> None:
    with pytest.raises(
        ActionFailed, match=r"\Aroot@host2: home cannot reach voter at 198.18.0.99 on TCP 8421, TCP 8422"
    ):
        plan([a_host(1), behind_nat("home", 2)], lambda probe: probe.source == "home", [VOTER])


def test_outbound_only_host_needs_no_udp() -> None:
    plans = plan([a_host(1), behind_nat("home", 2)], lambda probe: (probe.source, probe.port) == ("home", Port.GOSSIP))

    assert plans[1].is_outbound_only


def test_outbound_only_members_are_not_probed_and_do_not_count_as_voters() -> None:
    peer = Peer("home", (HOME_ADDRESS,), is_new=False)
    home = Member("home", "home", HOME_ADDRESS, NodeRole.VOTER, "", peer, is_outbound_only=True)

    assert [plan.role for plan in plan([a_host(1), a_host(2)], members=[VOTER, home])] == ["voter", "voter"]


@pytest.mark.parametrize(
    ("hosts", "problem"),
    [
        ([behind_nat("home", 1), behind_nat("home2", 2), a_host(3)], "host1: .* the first host .* list host3 first"),
        ([behind_nat("home", 1), behind_nat("home2", 2)], "host1: .* list a host that accepts connections first"),
        ([a_host(1), behind_nat("home", 2, role="voter")], f"host2: .*198.18.0.2 or 192.168.1.10 on {ALL_PORTS}.*"),
    ],
)
def test_home_is_refused_where_it_must_be_reachable(hosts: list[Host], problem: str) -> None:
    with pytest.raises(ActionFailed, match=rf"\Aroot@{problem}\Z"):
        plan(hosts)


def test_single_home_server_can_found_a_cluster() -> None:
    assert plan([behind_nat("home", 1)])[0].role == "voter"


def test_probes_grow_linearly_and_reach_every_host_from_the_cluster() -> None:
    peers = [Peer(f"host{number}", (ip_address(f"203.0.113.{number}"),)) for number in range(HOSTS_MAX)]
    assert VOTER.peer is not None

    probes = list(list_probes([VOTER.peer, *peers]))

    assert len(probes) <= 2 * HUBS_MAX * HOSTS_MAX * len(Port)
    assert {probe.target for probe in probes if probe.source == CLUSTER} == {VOTER.peer, *peers}
