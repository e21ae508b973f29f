"""Simulations of the news that ends the backoff of a failing order, and of the CA's rate limits."""

import asyncio
from itertools import count

import pytest

from swarmlet.features.ingress.certificates.core.commands import plan_certificate_renewal
from swarmlet.model.certificates import ChallengeType
from swarmlet.model.secrets import Secret, SecretKind
from swarmlet.model.settings import Setting
from tests.features.ingress.certificates.acme_simulation import (
    BY_DNS,
    DAY_S,
    FAILURES_AN_HOUR_MAX,
    HOUR_S,
    NODE_ADDRESS,
    AcmeSimulation,
    run,
)

SHOP = "shop.example.org"
OLD_SERVER, ROUTER = "198.51.100.1", "203.0.113.1"
SOON_S = 120.0


def a_failing_site(*addresses: str) -> AcmeSimulation:
    """Return a cluster whose only name has resolved elsewhere for four days, and has just failed again."""
    world = AcmeSimulation()
    world.route(SHOP)
    world.dns.addresses = lambda _name: set(addresses)
    world.authority.finds = lambda _name: False
    run(world, for_s=4 * DAY_S, idle_s=HOUR_S)
    world.now = world.orders[0].wait_until
    run(world, for_s=SOON_S)
    return world


def renew(world: AcmeSimulation) -> None:
    asyncio.run(world.commit(plan_certificate_renewal(world.state, SHOP)))


@pytest.mark.parametrize("old_addresses", [(), (OLD_SERVER,)])
@pytest.mark.parametrize("new_address", [NODE_ADDRESS, ROUTER])
def test_changed_dns_records_end_the_backoff(old_addresses: tuple[str, ...], new_address: str) -> None:
    world = a_failing_site(*old_addresses)
    world.authority.finds = lambda _name: True
    run(world, for_s=HOUR_S)
    assert not world.is_served(SHOP)

    world.dns.addresses = lambda _name: {new_address}
    run(world, for_s=SOON_S)

    assert world.is_served(SHOP)
    assert world.authority.methods[-1] is ChallengeType.HTTP


def test_removal_of_a_stale_ipv6_record_ends_the_backoff() -> None:
    world = a_failing_site(OLD_SERVER, "2001:db8::1")
    world.dns.addresses = lambda _name: {NODE_ADDRESS, "2001:db8::1"}
    run(world, for_s=DAY_S, idle_s=600.0)
    assert world.orders[0].wait_until > world.now + HOUR_S

    world.dns.addresses = lambda _name: {NODE_ADDRESS}
    world.authority.finds = lambda _name: True
    run(world, for_s=SOON_S)

    assert world.is_served(SHOP)


def test_name_that_resolves_differently_each_time_backs_off_until_it_reaches_the_cluster() -> None:
    world = a_failing_site(OLD_SERVER)
    numbers = count()
    world.dns.addresses = lambda _name: {f"2001:db8::{next(numbers):x}"}
    run(world, for_s=2 * DAY_S, idle_s=600.0)
    failure_count = len(world.authority.failures)
    run(world, for_s=2 * DAY_S, idle_s=600.0)
    assert len(world.authority.failures) - failure_count <= 5

    world.dns.addresses = lambda _name: {NODE_ADDRESS}
    world.authority.finds = lambda _name: True
    run(world, for_s=SOON_S)

    assert world.is_served(SHOP)


def test_each_deploy_causes_one_attempt() -> None:
    world = a_failing_site(NODE_ADDRESS)
    failure_count = len(world.authority.failures)

    world.deploy()
    run(world, for_s=2 * HOUR_S)
    assert len(world.authority.failures) == failure_count + 1

    world.authority.finds = lambda _name: True
    world.deploy()
    run(world, for_s=SOON_S)
    assert world.is_served(SHOP)


def test_frequent_deploys_leave_an_attempt_for_the_corrected_record() -> None:
    world = a_failing_site(OLD_SERVER)
    for _ in range(30):
        world.deploy()
        run(world, for_s=60.0)

    world.dns.addresses = lambda _name: {NODE_ADDRESS}
    world.authority.finds = lambda _name: True
    run(world, for_s=SOON_S)

    assert world.is_served(SHOP) and not world.authority.limited


def test_repeated_requests_stay_within_the_rate_limit() -> None:
    world = a_failing_site(OLD_SERVER)
    failure_count = len(world.authority.failures)

    for _ in range(60):
        renew(world)
        run(world, for_s=30.0, idle_s=30.0)

    assert len(world.authority.failures) - failure_count >= FAILURES_AN_HOUR_MAX
    assert not world.authority.limited


def test_nothing_overrides_retry_after() -> None:
    world = AcmeSimulation()
    world.route(SHOP)
    world.authority.failures += [(world.now, SHOP)] * FAILURES_AN_HOUR_MAX
    run(world, for_s=SOON_S)

    world.deploy()
    renew(world)
    world.dns.addresses = lambda _name: {NODE_ADDRESS}
    run(world, for_s=HOUR_S / 2)

    assert world.authority.limited == 1 and not world.authority.orders


@pytest.mark.parametrize(
    "change", [Secret(kind=SecretKind.SECRET, name="dns"), Setting(name="ingress.acme.dns_from", value='"dns"')]
)
def test_changed_credentials_or_settings_end_the_backoff(change: Secret | Setting) -> None:
    world = AcmeSimulation()
    world.route("*.example.org")
    world.dns.problem = "wrong token"
    run(world, for_s=DAY_S, idle_s=HOUR_S, acme=BY_DNS)
    assert [order.problem for order in world.orders] == ["wrong token"]

    world.dns.problem = ""
    world.put(change)
    run(world, for_s=SOON_S, acme=BY_DNS)

    assert world.is_served(SHOP)


def test_failure_under_a_wrong_clock_does_not_delay_the_certificate() -> None:
    world = a_failing_site(NODE_ADDRESS)
    world.now -= 365 * DAY_S
    world.authority.failures.clear()

    world.authority.finds = lambda _name: True
    run(world, for_s=SOON_S)

    assert world.is_served(SHOP)


def test_shared_order_that_is_rejected_as_a_whole_is_halved_until_the_bad_name_is_alone() -> None:
    world = AcmeSimulation()
    hosts = [f"app{number:02}.example.org" for number in range(16)]
    world.route(*hosts)
    world.authority.forbidden_name = hosts[5]

    run(world, for_s=HOUR_S)

    assert [host for host in hosts if not world.is_served(host)] == [hosts[5]]
    assert [order.names for order in world.orders] == [(hosts[5],)]
    assert len(world.authority.issued) == 4, "few of the domain's weekly certificates are used"
