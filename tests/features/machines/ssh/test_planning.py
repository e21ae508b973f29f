"""Planning the setup of hosts from their facts."""

from ipaddress import ip_address, ip_network
from typing import Any

import pytest

from swarmlet.errors import ActionFailed
from swarmlet.features.machines.release import Target
from swarmlet.features.machines.ssh.declaration import DeclaredHost
from swarmlet.features.machines.ssh.facts import Collision, HostFacts, parse_facts, parse_ip, parse_port
from swarmlet.features.machines.ssh.planning import Member, SetupInputs, fit_release, plan_hosts
from swarmlet.features.machines.ssh.steps import list_node_options
from swarmlet.model.identity import NodeRole

DEBIAN = 'ID=debian\nVERSION_ID="12"'
ALLOWED = {"allow_unsupported_os": True}
INSTALLED = {"release_id": "1.0-abc"}
REGISTERED = INSTALLED | {"node_id": "id2", "node_name": "host2"}
JOINED = REGISTERED | {"has_certificate": True, "is_configured": True}
RUNNING = JOINED | {"has_run": True, "is_running": True}


def a_host(number: int, declared: dict[str, Any] | None = None, **facts: Any) -> tuple[DeclaredHost, HostFacts]:
    public, private = ip_address(f"203.0.113.{number}"), ip_address(f"10.0.0.{number}")
    fresh = HostFacts(DEBIAN, "x86_64", f"Host{number}.example.com", f"boot{number}", (public, private), public)
    return DeclaredHost(ssh=f"root@host{number}", **declared or {}), fresh._replace(**facts)


def a_member(number: int, role: NodeRole = NodeRole.VOTER, ssh: str = "") -> Member:
    return Member(f"id{number}", f"host{number}", ip_address(f"203.0.113.{number}"), role, ssh)


def test_first_host_founds_the_cluster_and_the_first_three_are_voters() -> None:
    plans = plan_hosts([a_host(number) for number in (1, 2, 3, 4)], SetupInputs(creates_cluster=True))

    assert [(plan.name, plan.role, " ".join(plan.steps)) for plan in plans] == [
        ("host1", "voter", "install create-cluster start record"),
        ("host2", "voter", "install join start record"),
        ("host3", "voter", "install join start record"),
        ("host4", "node", "install join start record"),
    ]


def test_existing_and_declared_voters_count_wherever_they_are_listed() -> None:
    hosts = [a_host(3), a_host(4), a_host(5, {"role": "voter"})]

    plans = plan_hosts(hosts, SetupInputs([a_member(1), a_member(2, NodeRole.NODE)]))

    assert [plan.role for plan in plans] == ["voter", "node", "voter"]


@pytest.mark.parametrize(
    ("facts", "is_member", "steps"),
    [
        ({"release_id": "0.9-old"}, False, "install join start record"),
        (INSTALLED, False, "join start record"),
        (REGISTERED, False, "join start record"),
        (REGISTERED, True, "join start record"),
        (REGISTERED | {"has_certificate": True}, True, "join start record"),
        (JOINED, True, "start record"),
        (JOINED | {"release_id": "0.9-old"}, True, "start record"),
        (JOINED | {"release_id": "", "has_run": True}, True, "install start record"),
        (RUNNING | {"release_id": "0.9-old"}, True, "record"),
    ],
)
def test_interrupted_join_resumes_with_the_missing_steps(facts: dict[str, Any], is_member: bool, steps: str) -> None:
    host = a_host(2, **facts)

    (plan,) = plan_hosts([host], SetupInputs([a_member(1), *[a_member(2)] * is_member]))

    assert " ".join(fit_release(plan, host[1], "1.0-abc", [Target("3.11", "amd64")]).steps) == steps


@pytest.mark.parametrize(
    ("facts", "steps"), [(JOINED, "create-cluster start record"), (JOINED | {"has_run": True}, "start record")]
)
def test_interrupted_founder_resumes_only_for_the_context_that_began_it(facts: dict[str, Any], steps: str) -> None:
    (plan,) = plan_hosts([a_host(2, **facts)], SetupInputs(creates_cluster=True, is_founder_known=True))

    assert " ".join(plan.steps) == steps
    with pytest.raises(ActionFailed, match="another cluster"):
        plan_hosts([a_host(2, **facts)], SetupInputs(creates_cluster=True))


@pytest.mark.parametrize(
    ("facts", "steps"), [(JOINED, "restore-cluster start record"), (JOINED | {"has_run": True}, "start record")]
)
def test_restore_is_repeated_until_the_agent_has_run(facts: dict[str, Any], steps: str) -> None:
    inputs = SetupInputs(creates_cluster=True, restores_cluster=True, is_founder_known=True)

    plans = plan_hosts([a_host(2, **facts), a_host(3)], inputs)

    assert [" ".join(plan.steps) for plan in plans] == [steps, "install join start record"]


def test_finished_host_has_no_steps_until_its_destination_changes() -> None:
    hosts = [a_host(2, **RUNNING)]

    assert plan_hosts(hosts, SetupInputs([a_member(2, ssh="root@host2")]))[0].steps == ()
    assert plan_hosts(hosts, SetupInputs([a_member(2, ssh="root@old")]))[0].steps == ("record",)


def test_configured_address_outside_the_network_is_refused() -> None:
    host = a_host(3, configured_address=ip_address("203.0.113.3"))

    with pytest.raises(ActionFailed, match="set up with the address"):
        plan_hosts([host], SetupInputs([a_member(1)], network=ip_network("10.0.0.0/16")))


def test_sudo_rule_is_added_only_where_the_context_will_use_it() -> None:
    hosts = [a_host(2, needs_sudo_rule=True), a_host(3, {"role": "node"}, needs_sudo_rule=True)]

    assert ["add-sudo-rule" in plan.steps for plan in plan_hosts(hosts, SetupInputs())] == [True, False]
    assert "add-sudo-rule" not in plan_hosts(hosts, SetupInputs(has_ssh_context=False))[0].steps


@pytest.mark.parametrize(
    ("host", "network", "address"),
    [
        (a_host(2), None, "203.0.113.2"),
        (a_host(2), "10.0.0.0/16", "10.0.0.2"),
        (a_host(2, configured_address=ip_address("10.0.0.2")), None, "10.0.0.2"),
        (a_host(2, routed_address=None, addresses=(ip_address("fd00::2"), ip_address("10.0.0.2"))), None, "10.0.0.2"),
        (a_host(2, routed_address=None, addresses=(ip_address("fd00::2"),)), None, "fd00::2"),
    ],
)
def test_address_is_chosen(host: tuple[DeclaredHost, HostFacts], network: str | None, address: str) -> None:
    assert plan_hosts([host], SetupInputs(network=ip_network(network) if network else None))[0].address == address


@pytest.mark.parametrize(
    ("host", "problem"),
    [
        (a_host(3, os_release='ID=fedora\nPRETTY_NAME="Fedora 41"'), "'Fedora 41' is not supported"),
        (a_host(3, os_release="ID=fedora", python="3.13", has_podman=True), "pass --allow-unsupported-os"),
        (a_host(3, ALLOWED, os_release="ID=fedora", python="3.13"), "install Podman"),
        (a_host(3, ALLOWED, os_release="ID=rhel", python="3.9", has_podman=True), "is 3.9: install one of 3.11"),
        (a_host(3, ALLOWED, os_release="ID=arch", has_podman=True), "python3 is missing"),
        (a_host(3, machine="riscv64"), "'riscv64' is not supported"),
        (a_host(3, has_systemd=False), "does not run systemd"),
        (a_host(3, python="3.9"), "python3 is 3.9"),
        (a_host(3, collisions=(Collision("nginx uses TCP port 8421"),)), "nginx uses TCP port 8421"),
        (a_host(3, node_id="foreign", has_certificate=True), "another cluster"),
        (a_host(3, is_running=True), "another cluster"),
        (a_host(3, instance="boot2"), "same host as root@host2"),
        (a_host(3, hostname="host1"), "name host1 is taken"),
        (a_host(3, {"name": "host2"}), "name host2 is taken"),
        (a_host(3, hostname="_"), "not a valid node name"),
        (a_host(3, {"name": "new"}, node_name="old"), "cannot be renamed"),
        (a_host(3, routed_address=None), "select it with --network"),
        (a_host(3, addresses=(ip_address("2001:db8::3"),)), r"only IPv6 \(2001:db8::3\), and host2 only IPv4"),
        (a_host(3, {"role": "node"}, node_id="id1"), "swarmlet machine demote host1"),
    ],
)
def test_one_unsuitable_host_prevents_the_whole_plan(host: tuple[DeclaredHost, HostFacts], problem: str) -> None:
    with pytest.raises(ActionFailed, match=rf"\Aroot@host3: .*{problem}.*\Z"):
        plan_hosts([a_host(2), host], SetupInputs([a_member(1)]))


def test_allowed_unsupported_system_gets_the_wheels_of_its_python() -> None:
    host = a_host(2, ALLOWED, os_release="ID=fedora", python="3.14", has_podman=True)

    (plan,) = plan_hosts([host], SetupInputs([a_member(1)]))

    assert plan.target == Target("3.14", "amd64")


def test_every_host_outside_the_network_is_reported() -> None:
    with pytest.raises(ActionFailed, match=r"root@host1: .* is in 192.168.0.0/24.*\nroot@host2: "):
        plan_hosts([a_host(1), a_host(2)], SetupInputs(network=ip_network("192.168.0.0/24")))


def test_release_without_wheels_for_a_host_is_refused() -> None:
    host = a_host(1, machine="aarch64")

    with pytest.raises(ActionFailed, match=r"no wheels for Python 3\.11 on arm64"):
        fit_release(plan_hosts([host], SetupInputs())[0], host[1], "1.0-abc", [Target("3.11", "amd64")])


def test_output_without_facts_describes_an_unsuitable_host() -> None:
    facts = parse_facts("Welcome!\nmachine=x86_64", needs_password=False)

    assert (facts.machine, facts.has_systemd, facts.addresses) == ("", False, ())


@pytest.mark.parametrize(
    ("text", "ip"),
    [("10.0.0.1:8421", "10.0.0.1"), ("[fd00::1]:8421", "fd00::1"), ("fd00::1", "fd00::1"), ("0.0.0.0:8421", "None")],
)
def test_ip_is_taken_from_a_peer_address(text: str, ip: str) -> None:
    assert str(parse_ip(text)) == ip


@pytest.mark.parametrize(
    ("text", "port"), [("10.0.0.1:9000", 9000), ("[::]:9000", 9000), ("fd00::1", 8421), ("::", 8421), ("", 8421)]
)
def test_port_is_taken_from_a_peer_address(text: str, port: int) -> None:
    assert parse_port(text) == port


@pytest.mark.parametrize(
    ("host", "network", "options"),
    [
        (a_host(2), None, []),
        (a_host(2), "203.0.113.0/24", ["203.0.113.2"]),
        (a_host(2, nat_address=ip_address("198.18.0.2")), None, ["198.18.0.2"]),
        (a_host(2, nat_address=ip_address("198.18.0.2")), "10.0.0.0/16", ["10.0.0.2"]),
        (a_host(2, routed_address=None, addresses=(ip_address("10.0.0.2"),)), None, ["10.0.0.2"]),
    ],
)
def test_address_is_configured_only_if_the_node_cannot_find_it(
    host: tuple[DeclaredHost, HostFacts], network: str | None, options: list[str]
) -> None:
    (plan,) = plan_hosts([host], SetupInputs(network=ip_network(network) if network else None))

    assert list_node_options(plan, host[1], [])[1:] == [f'--set=address="{address}"' for address in options]


def test_equal_hostnames_in_a_new_cluster_do_not_suggest_removing_a_node() -> None:
    with pytest.raises(ActionFailed, match=r"as in NAME=root@host2\Z"):
        plan_hosts([a_host(1), a_host(2, hostname="host1")], SetupInputs(creates_cluster=True))
