"""Which records of a name the cluster may change, and to what."""

import pytest
from msgspec.structs import replace

from swarmlet.features.ingress.dns_failover.core.follower import NAMES_MAX, Demand, DomainFollower
from swarmlet.features.ingress.dns_failover.core.health import Addresses
from swarmlet.features.ingress.dns_failover.core.planning import plan_name
from swarmlet.features.ingress.dns_zone import Record, Zone
from swarmlet.model.dns_names import DnsName, find_domain

SHOP = "shop.example.org"
HEALTHY = frozenset({"192.0.2.1", "192.0.2.2", "2001:db8::1", "10.0.0.1", "10.0.0.2"})
DEAD = frozenset({"192.0.2.3", "2001:db8::3"})
NODES = Addresses(HEALTHY | DEAD, frozenset({"192.0.2.10"}), HEALTHY, HEALTHY, HEALTHY)
PUBLIC = "+192.0.2.1 +192.0.2.2 +2001:db8::1"


def a_zone(text: str, ttl_s: int = 60) -> Zone:
    """Parse records such as `shop A 192.0.2.1; www CNAME -`."""
    fields = [record.split() for record in text.split(";") if record]
    return Zone("example.org", [Record(f"{name}.example.org", *rest, ttl_s) for name, *rest in fields])


def describe_plan(records: str, owned: tuple[str, ...] = (), addresses: Addresses = NODES) -> str:
    plan = plan_name(SHOP, a_zone(records), owned, addresses)
    changes = " ".join(f"{'-' if change.is_removal else '+'}{change.address}" for change in plan.changes)
    return changes + plan.note + (plan.problem and f"problem: {plan.problem}")


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ("", PUBLIC),
        ("shop MX -", PUBLIC),
        ("* A 198.51.100.1; shop MX -", PUBLIC),  # a wildcard does not answer for a name that exists
        ("shop A 192.0.2.1; shop A 192.0.2.3", "+192.0.2.2 -192.0.2.3"),
        ("shop A 10.0.0.1", "+10.0.0.2"),
        ("shop A 192.0.2.3", "+192.0.2.1 +192.0.2.2"),
        ("shop A 192.0.2.1; shop A 192.0.2.2; shop AAAA 2001:db8::3", "+2001:db8::1"),
    ],
)
def test_name_gets_the_healthy_addresses_of_its_kinds(records: str, expected: str) -> None:
    assert describe_plan(records) == expected


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ("shop A 198.51.100.1; shop A 192.0.2.3", "problem: it is left alone, because no ingress node is known at 198"),
        ("shop A 192.0.2.1; shop AAAA 2001:db8::99", "problem: it is left alone"),
        ("shop NS -", "problem: it is delegated"),
        ("shop CNAME -", "it is an alias"),
        ("shop A 192.0.2.10", "it has a floating IP"),
        ("* A 198.51.100.1", "it gets its addresses from *.example.org"),
        ("* CNAME -; _acme-challenge.shop TXT -", "it gets its addresses from *.example.org"),
    ],
)
def test_name_that_is_not_the_clusters_is_left_alone(records: str, expected: str) -> None:
    assert describe_plan(records).startswith(expected)


def test_address_of_a_removed_node_leaves_because_it_is_stored() -> None:
    assert describe_plan("shop A 192.0.2.1; shop A 192.0.2.9", owned=("192.0.2.9",)) == "+192.0.2.2 -192.0.2.9"


def test_address_that_cannot_be_replaced_or_created_is_a_problem() -> None:
    private = frozenset({"10.0.0.1"})
    nodes = Addresses(private, frozenset(), private, private, private)

    assert describe_plan("", addresses=nodes).startswith("problem: no healthy ingress node has a public address")
    assert describe_plan("shop A 192.0.2.9", ("192.0.2.9",), nodes).startswith("problem: no node has 192.0.2.9")


def test_unproven_address_is_added_only_while_no_listed_one_works() -> None:
    nodes = replace(NODES, stable=frozenset())

    assert describe_plan("shop A 10.0.0.1", addresses=nodes) == ""
    assert describe_plan("shop A 192.0.2.3", addresses=nodes) == "+192.0.2.1 +192.0.2.2"


def test_long_ttl_is_noted() -> None:
    assert "its TTL of 60 min" in plan_name(SHOP, a_zone("shop A 192.0.2.1", ttl_s=3600), (), NODES).note


@pytest.mark.parametrize(
    ("name", "expected"),
    [("example.org", ""), ("badexample.org", ""), ("a.b.example.org", "example.org"), (SHOP, SHOP), ("", "")],
)
def test_only_names_in_the_setting_are_followed(name: str, expected: str) -> None:
    assert find_domain(name, ["*.example.org", SHOP]) == expected


def select_names(records: str, hosts: list[str], previews: list[str], *stored: DnsName) -> list[str]:
    follower = DomainFollower("example.org")
    follower.record_listing(a_zone(records), 0)
    demand = Demand(["*.example.org"], hosts, previews, {name.name: name for name in stored})
    return list(follower.decide(demand, NODES, 0, 0).names)


def test_preview_gets_no_record_but_its_wildcard_is_followed() -> None:
    previews = ["pr-1.dev.example.org", "pr-1.example.org"]

    assert select_names("*.dev A 192.0.2.1", [], previews) == ["*.dev.example.org"]


def test_name_without_a_route_is_followed_until_its_records_are_deleted() -> None:
    stored = DnsName(name=SHOP, addresses=("192.0.2.1",))

    assert select_names("shop A 192.0.2.1", [], [], stored) == [SHOP]
    assert select_names("", [], [], stored) == []


def test_new_hosts_displace_no_followed_name() -> None:
    hosts = [f"a{number}.example.org" for number in range(NAMES_MAX)]

    names = select_names("shop A 192.0.2.1", [*hosts, SHOP], [], DnsName(name=SHOP, addresses=("192.0.2.1",)))

    assert SHOP in names and len(names) == NAMES_MAX
