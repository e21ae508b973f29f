"""Tests for the nftables rules and their interaction with host firewalls, in private network namespaces."""

import pytest

from swarmlet.dataplane.host.host_networks import find_overlapping_network
from swarmlet.dataplane.service_ips.kernel import (
    describe_forwarding_fix,
    detect_firewall_problem,
    dns_server_ip,
    is_forwarding_blocked,
)
from tests.dataplane.network_namespace import run_in_network_namespace

UFW = """
table ip filter {
	chain INPUT {
		type filter hook input priority filter; policy drop;
		ip saddr 10.0.0.0/8 tcp dport 22 accept
	}
}
"""
IN_A_NETWORK_OF_ITS_OWN = """
import subprocess
from swarmlet.dataplane.service_ips.kernel import NftablesTable, detect_firewall_problem, render_redirect_rules
from swarmlet._util.nftables import open_nftables

nftables = open_nftables()
table = NftablesTable(nftables, "ip", "swarmlet_8423")
wanted = render_redirect_rules("10.211.0.0/16", 8423, 8424, "10.210.0.0/16", "10.210.7.0/24")
assert not table.reconcile(wanted)
assert not table.reconcile(wanted)
subprocess.run(["nft", "flush", "ruleset"], check=True)
assert table.reconcile(wanted)
assert not table.reconcile(wanted)
subprocess.run(["nft", "flush", "chain", "ip", "swarmlet_8423", "arriving"], check=True)
assert table.reconcile(wanted)
assert not detect_firewall_problem(nftables.run("list ruleset"), 8423, "10.210.0.0/16")
print("mended")
"""


@pytest.mark.root
def test_removed_rules_are_restored() -> None:
    assert run_in_network_namespace(IN_A_NETWORK_OF_ITS_OWN) == "mended\n"


@pytest.mark.parametrize(
    ("ruleset", "is_in_the_way"),
    [
        (UFW, True),
        (UFW.replace("drop", "accept"), False),
        (UFW.replace("dport 22", "dport 8423"), True),
        (UFW.replace("dport 22", "dport 8423-8424"), False),
        (UFW.replace("dport 22", "dport { 22, 8423, 8424 }"), False),
        (UFW.replace("10.0.0.0/8 tcp dport 22", "10.88.0.0/16 tcp dport 8423-8424"), True),
        (UFW.replace("dport 22", "dport { 84230, 84240 }"), True),
        ("", False),
    ],
)
def test_firewall_that_blocks_task_traffic_is_reported(ruleset: str, is_in_the_way: bool) -> None:
    assert bool(detect_firewall_problem(ruleset, 8423, "10.210.7.0/24")) is is_in_the_way


OWN_FIREWALL = """
table inet filter {
	chain forward {
		type filter hook forward priority filter; policy drop;
		ct state established accept
	}
}
"""
DOCKER = """
table ip filter {
	chain FORWARD {
		type filter hook forward priority filter; policy drop;
		counter packets 0 bytes 0 jump PODMAN
	}
	chain PODMAN {
		ip saddr 10.210.7.0/24 counter packets 0 bytes 0 accept
	}
}
"""


@pytest.mark.parametrize(
    ("ruleset", "is_shut"),
    [
        (DOCKER, False),
        (DOCKER.replace("7.0/24", "7.3"), False),
        (DOCKER.replace("10.210", "10.88"), True),
        (UFW, False),
        (DOCKER.replace("jump PODMAN", ""), True),
        (DOCKER + OWN_FIREWALL, True),
        (DOCKER + OWN_FIREWALL.replace("inet", "ip6"), False),
        (DOCKER + OWN_FIREWALL.replace("ct state established", 'iifname "sw-*"'), False),
    ],
)
def test_firewall_that_blocks_forwarding_is_detected(ruleset: str, is_shut: bool) -> None:
    assert is_forwarding_blocked(ruleset, "10.210.7.0/24") is is_shut


@pytest.mark.parametrize(
    ("ruleset", "is_shut"),
    [
        (DOCKER, False),
        (DOCKER.replace("table ip", "table ip6"), True),
        (OWN_FIREWALL.replace("ct state established", "ip saddr 10.210.0.0/16"), True),
        (OWN_FIREWALL.replace("ct state established", "ip6 saddr fd73:776d:6c74::/96"), False),
    ],
)
def test_firewall_that_blocks_forwarding_of_ipv6_is_detected(ruleset: str, is_shut: bool) -> None:
    assert is_forwarding_blocked(ruleset, "fd73:776d:6c74::ad2:700/120") is is_shut


ROUTES = """\
Iface	Destination	Gateway 	Flags	RefCnt	Use	Metric	Mask		MTU	Window	IRTT
eth0	00000000	FE004D0A	0003	0	0	0	00000000	0	0	0
eth0	0000000A	FE004D0A	0003	0	0	0	000000FF	0	0	0
eth1	0005D30A	00000000	0001	0	0	0	00FFFFFF	0	0	0
"""


@pytest.mark.parametrize(
    ("virtual", "found"),
    [("10.211.0.0/16", "10.211.5.0/24"), ("10.211.5.64/26", "10.211.5.0/24"), ("10.212.0.0/16", "")],
)
def test_overlap_with_a_host_route_is_detected(virtual: str, found: str) -> None:
    assert find_overlapping_network(virtual, ROUTES) == found


def test_the_name_server_has_the_first_address() -> None:
    assert dns_server_ip("10.211.0.0/16") == "10.211.0.1"


RESTARTED = """
import subprocess
from swarmlet.dataplane.service_ips import host_rules
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.service_ips.host_rules import NftablesReconciler, DesiredRules
from swarmlet.dataplane.service_ips.kernel import NftablesTable

CONTAINERS, SUBNET = {containers!r}, "10.210.7.0/24"
rules, flushes, hold = NftablesReconciler("10.211.0.0/16", CONTAINERS, 8423), [], NftablesTable.reconcile
def interrupted(table, *wanted):
    if flushes and table._name.endswith("_foreign"):
        flushes.pop()
        subprocess.run(["nft", "flush", "ruleset"], check=True)
    return hold(table, *wanted)
NftablesTable.reconcile = interrupted
wanted = DesiredRules(True, 8424, SUBNET, dict(), dict())
for _ in range(2):
    rules.reconcile(wanted)
    assert not rules.problems, rules.problems
    flushes.append("while all are read")
    subprocess.run(["nft", "flush", "ruleset"], check=True)
rules.reconcile(wanted)
rules.reconcile(wanted)
assert not rules.reconcile(wanted)
tables = subprocess.run(["nft", "list", "tables"], check=True, capture_output=True, text=True).stdout
print(tables.count("table ip "))
"""


@pytest.mark.parametrize("containers", ["10.210.0.0/16", "10.210.7.0/24"])
@pytest.mark.root
def test_rules_survive_a_second_flush_during_repair(containers: str) -> None:
    assert run_in_network_namespace(RESTARTED.format(containers=containers)) == "3\n"


KEEPS_CHANGING = """
import subprocess
from itertools import count
from lab.cluster import eventually
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.service_ips.host_rules import NftablesReconciler, DesiredRules

rules, numbers = NftablesReconciler("10.211.0.0/16", "10.210.0.0/16", 8423), count()
def start_a_task():
    tasks = {f"10.210.7.{2 + next(numbers) % 200}": ServiceEntry("a.b", "", {})}
    return rules.reconcile(DesiredRules(True, 8424, "10.210.7.0/24", tasks, {}))

start_a_task()
subprocess.run(["nft", "delete table ip swarmlet_8423"], check=True)
eventually("it is repaired", start_a_task)
print(rules.table("ip", "").exists())
"""


@pytest.mark.root
def test_rules_are_verified_although_tasks_keep_starting() -> None:
    assert run_in_network_namespace(KEEPS_CHANGING) == "True\n"


LEFT_BY_ANOTHER = """
import subprocess
from swarmlet.dataplane.service_ips.host_rules import TABLES, remove_nftables_rules

for family, name in TABLES[1:]:
    subprocess.run(["nft", "add", "table", family, f"swarmlet_8423{name}"], check=True)
subprocess.run(["nft", "add", "table", "ip", "of_somebody_else"], check=True)
remove_nftables_rules(8423)
print(subprocess.run(["nft", "list", "tables"], check=True, capture_output=True, text=True).stdout, end="")
"""


@pytest.mark.root
def test_cleanup_removes_only_swarmlet_tables() -> None:
    assert run_in_network_namespace(LEFT_BY_ANOTHER) == "table ip of_somebody_else\n"


BEFORE_ALL_IS_KNOWN = """
from lab.workspace import run
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.service_ips.host_rules import NftablesReconciler, DesiredRules

for address in ("10.210.7.2", "10.210.7.3"):
    rules = NftablesReconciler("10.211.0.0/16", "10.210.0.0/16", 8423)
    rules.reconcile(DesiredRules(True, 0, "10.210.7.0/24", {address: ServiceEntry("a.b", "", {})}, {}, knows_all=False))
    print(address in run("nft", "list set ip swarmlet_8423_tasks tasks"))
NftablesReconciler("10.211.0.0/16", "10.210.0.0/16", 8423).reconcile(DesiredRules(True, 0, "", {}, {}, knows_all=False))
assert rules.table("ip", "_foreign").exists(), "it has not been told its subnet yet"
"""


@pytest.mark.root
def test_partial_task_list_does_not_overwrite_existing_isolation_rules() -> None:
    assert run_in_network_namespace(BEFORE_ALL_IS_KNOWN) == "True\nFalse\n"


@pytest.mark.parametrize(
    ("chain", "fix"),
    [
        ("ufw-user-forward", "ufw route allow from"),
        ("DOCKER-USER", "iptables -I DOCKER-USER -s"),
        ("own", "iptables -I FORWARD -s"),
    ],
)
def test_fix_for_blocked_forwarding_suits_the_firewall(chain: str, fix: str) -> None:
    assert f"{fix} 10.210.0.0/16" in describe_forwarding_fix(DOCKER.replace("PODMAN", chain), "10.210.0.0/16")
