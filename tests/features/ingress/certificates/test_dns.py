"""Simulations of DNS-01 challenges at a provider that keeps one value for each record name."""

import pytest

from swarmlet.features.ingress.certificates import dns
from swarmlet.model.certificates import ChallengeType
from tests.features.ingress.certificates.acme_simulation import BY_DNS, AcmeSimulation, run

APEX, WILDCARD = "example.net", "*.example.net"


@pytest.fixture(autouse=True)
def no_cache_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dns, "CA_CACHE_S", 0.0)


def test_reachable_name_is_validated_by_http_although_the_provider_lacks_its_zone() -> None:
    world = AcmeSimulation()
    world.route(APEX)
    world.dns.problem = "no such zone"

    run(world, for_s=60.0, acme=BY_DNS)

    assert world.is_served(APEX) and world.authority.methods == [ChallengeType.HTTP]


def test_unreachable_domain_and_its_wildcard_take_turns_at_their_record() -> None:
    world = AcmeSimulation()
    world.route(APEX, WILDCARD)
    world.authority.finds = lambda _name: False
    started_at = world.now

    def stall_until_both_wait() -> None:
        world.dns.is_stalled = world.now < started_at + 40.0

    world.observe = stall_until_both_wait
    run(world, for_s=120.0, acme=BY_DNS)

    assert world.is_served(APEX) and world.is_served(WILDCARD)
    assert len(world.authority.failures) == 1, "only the HTTP challenge"
    assert not world.dns.texts


def test_names_with_the_same_cname_take_turns() -> None:
    world = AcmeSimulation()
    world.route(WILDCARD, "*.example.org")
    world.dns.aliases = dict.fromkeys(("_acme-challenge.example.net", "_acme-challenge.example.org"), "acme.example")

    run(world, for_s=120.0, acme=BY_DNS)

    assert len(world.authority.issued) == 2 and not world.authority.failures


def test_slow_provider_delays_no_other_order() -> None:
    world = AcmeSimulation()
    world.route(WILDCARD, "shop.example.org")
    world.dns.is_stalled = True

    run(world, for_s=60.0, acme=BY_DNS)

    assert world.authority.issued == [("shop.example.org",)] and not world.authority.failures


def test_leader_crash_at_any_step_yields_one_certificate() -> None:
    for crash_at in range(1, 40):
        world = AcmeSimulation()
        world.route(WILDCARD)

        run(world, crash_at, for_s=120.0, acme=BY_DNS)

        assert world.authority.issued == [(WILDCARD,)] and not world.authority.failures, crash_at
