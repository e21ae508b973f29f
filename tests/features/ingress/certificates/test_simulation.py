"""Simulations of certificate issuance and renewal under leader crashes, failed validations and CA outages."""

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.features.ingress.certificates.core.problems import list_certificate_problems
from swarmlet.model.certificates import ACCOUNTS
from tests.features.ingress.certificates.acme_simulation import (
    DAY_S,
    DIRECTORY,
    FAILURES_AN_HOUR_MAX,
    HOUR_S,
    AcmeSimulation,
    Leader,
    run,
    vault_of_only_voter,
)
from tests.tiers import scaled
from tests.workloads.controllers.certificates_builders import NOW

EFFECTS = 40
"""Number of crash points (two per side effect). Issuing a certificate passes fewer than this."""


def problems_text(world: AcmeSimulation) -> str:
    return "\n".join(list_certificate_problems(world.state, world.now))


def test_leader_crash_at_any_step_yields_one_order_and_one_certificate() -> None:
    for crash_at in range(1, EFFECTS):
        world = AcmeSimulation()
        world.route("shop.example.org")

        run(world, crash_at, for_s=120.0)

        assert len(world.authority.orders) == 1, crash_at
        assert world.authority.issued == [("shop.example.org",)], crash_at
        assert len(world.authority.accounts) == 1, crash_at
        assert world.is_served("shop.example.org") and not world.orders


@given(st.lists(st.integers(1, EFFECTS), max_size=8), st.booleans())
@settings(max_examples=scaled(50))
def test_repeated_leader_crashes_yield_one_certificate_per_host(lives: list[int], reuses_orders: bool) -> None:
    world = AcmeSimulation()
    world.authority.reuses_orders = reuses_orders
    world.route("a.example.org", "b.example.org")

    run(world, *lives, for_s=120.0)

    assert sorted(world.authority.issued) == [("a.example.org",), ("b.example.org",)]


@pytest.mark.cluster
def test_no_certificate_expires_when_20_percent_of_challenges_fail() -> None:
    hosts = [f"h{number}.example.org" for number in range(10)]
    world = AcmeSimulation(seed=7)
    world.route(*hosts)
    world.authority.reuses_orders = False  # reuse would hide a duplicate order
    world.authority.finds = lambda _name: world.rng.random() > 0.2
    run(world, for_s=DAY_S)

    def all_are_served() -> None:
        assert all(map(world.is_served, hosts))
        names = [name for order in world.authority.open_orders for name in order.names]
        assert len(names) == len(set(names)), "no name has two open orders at the authority"

    world.observe = all_are_served
    while len(world.authority.issued) < 110:
        run(world, for_s=100 * DAY_S, idle_s=6 * HOUR_S)

    assert world.authority.failures and not world.authority.limited
    assert world.now < NOW + 11 * 70 * DAY_S, "none is renewed much too early"


def test_ca_that_has_never_responded_is_reported_at_once() -> None:
    world = AcmeSimulation()
    world.authority.is_down = True
    world.route("shop.example.org")

    run(world, for_s=5.0)

    assert f"{DIRECTORY} has been unavailable" in problems_text(world)


def test_week_long_ca_outage_is_reported_and_causes_no_expiry() -> None:
    world = AcmeSimulation()
    world.route("shop.example.org")
    run(world, for_s=DAY_S)
    world.observe = lambda: assert_served(world)
    run(world, for_s=56 * DAY_S, idle_s=HOUR_S)
    assert not problems_text(world)

    world.authority.is_down = True
    run(world, for_s=7 * DAY_S, idle_s=600.0)
    assert f"{DIRECTORY} has been unavailable since 2026-05-" in problems_text(world)
    assert len(world.authority.issued) == 1

    world.authority.is_down = False
    run(world, for_s=2 * HOUR_S)
    assert not problems_text(world)
    assert len(world.authority.issued) == 2


def assert_served(world: AcmeSimulation) -> None:
    assert world.is_served("shop.example.org")


def test_name_that_fails_validation_is_reported_and_retried_with_backoff() -> None:
    world = AcmeSimulation()
    world.route("shop.example.org", "other.example.org")
    world.authority.finds = lambda name: name == "shop.example.org"

    run(world, for_s=DAY_S)
    run(world, for_s=30 * DAY_S, idle_s=HOUR_S)

    assert world.is_served("shop.example.org")
    assert 6 <= sum(at < NOW + DAY_S for at, _ in world.authority.failures) <= 10
    assert 26 <= sum(at > NOW + DAY_S for at, _ in world.authority.failures) <= 34, "about once a day"
    assert (
        "other.example.org: no new certificate (the answer is wrong); the current one is not trusted"
        in problems_text(world)
    )


def test_failing_renewal_is_retried_twice_a_day_until_expiry() -> None:
    world = AcmeSimulation()
    world.route("shop.example.org")
    run(world, for_s=DAY_S)
    world.authority.finds = lambda _name: False
    world.observe = lambda: assert_served(world)
    run(world, for_s=87 * DAY_S, idle_s=HOUR_S)

    world.authority.finds = lambda _name: True
    run(world, for_s=DAY_S)

    assert len(world.authority.issued) == 2


def test_retry_after_from_the_ca_is_respected() -> None:
    world = AcmeSimulation()
    world.route("shop.example.org")
    world.authority.failures += [(NOW, "shop.example.org")] * FAILURES_AN_HOUR_MAX

    run(world, for_s=HOUR_S + 300.0)

    assert world.authority.limited == 1
    assert world.is_served("shop.example.org")


def test_account_unknown_to_the_ca_is_registered_again() -> None:
    world = AcmeSimulation()
    world.route("a.example.org")
    run(world, for_s=60.0)
    world.authority.accounts.clear()

    world.route("a.example.org", "b.example.org")
    run(world, for_s=60.0)

    assert world.is_served("b.example.org")
    assert len(world.state.tables[ACCOUNTS].objects) == 1


def test_certificate_with_a_lost_key_is_reissued() -> None:
    world = AcmeSimulation()
    world.route("shop.example.org")
    run(world, for_s=60.0)

    world.vault = vault_of_only_voter(world.state)
    run(world, for_s=60.0)

    (found,) = world.certificates
    assert len(world.authority.issued) == 2 and world.vault.decrypt(world.state, found.private_key)
    assert len(world.state.tables[ACCOUNTS].objects) == 1


def test_certificate_is_renewed_in_the_window_suggested_by_the_ca() -> None:
    world = AcmeSimulation()
    world.route("shop.example.org")
    run(world, for_s=DAY_S)

    world.authority.window = world.now, world.now + HOUR_S
    run(world, for_s=DAY_S)

    assert len(world.authority.issued) >= 2


def test_failing_renewal_information_delays_no_order() -> None:
    """letsencrypt/boulder#8717."""
    world = AcmeSimulation()
    world.route("a.example.org")
    world.authority.is_renewal_info_down = True
    leader = Leader(world)
    asyncio.run(leader.lead(DAY_S))

    world.route("a.example.org", "b.example.org")
    asyncio.run(leader.lead(120.0))

    assert world.is_served("b.example.org")
    assert not problems_text(world)


def test_many_new_names_of_a_domain_share_certificates() -> None:
    world = AcmeSimulation()
    world.route(*(f"h{number}.example.org" for number in range(60)), "example.net")

    run(world, for_s=300.0)

    assert sorted(map(len, world.authority.issued)) == [1, 10, 50]
    assert all(world.is_served(f"h{number}.example.org") for number in range(60))


def test_one_failing_name_does_not_block_the_others_in_a_shared_order() -> None:
    world = AcmeSimulation()
    hosts = [f"h{number}.example.org" for number in range(20)]
    world.route(*hosts)
    world.authority.finds = lambda name: name != "h7.example.org"

    run(world, for_s=300.0)

    assert [host for host in hosts if not world.is_served(host)] == ["h7.example.org"]


def test_a_refused_address_is_named_and_its_correction_brings_the_certificate() -> None:
    world = AcmeSimulation()
    world.route("shop.example.org")
    world.email = "ops@example.ogr"
    run(world, for_s=120.0)
    assert "it refuses the address in ingress.acme.email (contact email has invalid domain)" in problems_text(world)

    world.email = "ops@example.org"
    run(world, for_s=120.0)

    assert world.is_served("shop.example.org") and not problems_text(world)


def test_a_corrected_address_replaces_the_contact_of_the_account() -> None:
    world = AcmeSimulation()
    world.route("shop.example.org")
    world.email = "opps@example.org"
    run(world, for_s=120.0)

    world.email = "ops@example.org"
    run(world, for_s=120.0)

    assert world.authority.contact == "ops@example.org" and len(world.authority.accounts) == 1


def test_a_refused_change_of_the_address_stops_no_certificate() -> None:
    world = AcmeSimulation()
    world.route("shop.example.org")
    run(world, for_s=120.0)

    world.email = "ops@example.ogr"
    world.route("shop.example.org", "blog.example.org")
    run(world, for_s=120.0)

    assert world.is_served("blog.example.org")
