"""Which certificate a host has, and for which names one is asked."""

import pytest

from swarmlet.model.certificates import CertificateSource
from swarmlet.network.certificates.core.commands import plan_certificate_removal, plan_certificate_renewal
from swarmlet.network.certificates.core.hosts import (
    ANY_HOST_NAME,
    explain_not_certifiable,
    list_ingress_hosts,
    select_certificates,
)
from swarmlet.network.certificates.core.orders import (
    AcmeAuthorization,
    AcmeChallengeOffer,
    AcmeOrderStatus,
    next_order_step,
)
from swarmlet.network.certificates.core.planning import (
    DAY_S,
    AcmeOptions,
    names_needing_acme,
    plan_certificate_cleanup,
    plan_due_orders,
)
from swarmlet.network.certificates.core.problems import list_certificate_problems
from swarmlet.workloads.admission import Refused
from tests.workloads.controllers.certificates_builders import AUTHORITY, NOW, a_certificate, a_state, an_order

ACME, BY_DNS = AcmeOptions(AUTHORITY), AcmeOptions(AUTHORITY, by_dns=True)
SHOP, PARENT = "shop.example.org", "*.example.org"


def test_an_imported_certificate_comes_first_then_the_hosts_own_then_the_later_one() -> None:
    by_acme, later = a_certificate(SHOP), a_certificate(SHOP, name="later", ends_at=NOW + 80 * DAY_S)
    wildcard, imported = a_certificate(PARENT), a_certificate(PARENT, source=CertificateSource.IMPORTED)

    for having, expected in (
        ((wildcard,), wildcard),
        ((wildcard, by_acme), by_acme),
        ((wildcard, by_acme, later), later),
        ((wildcard, by_acme, later, imported), imported),
    ):
        assert select_certificates(a_state(SHOP, *having), [SHOP], NOW)[SHOP] == expected


def test_what_has_ended_is_served_while_there_is_nothing_better() -> None:
    ended = a_certificate(SHOP, source=CertificateSource.IMPORTED, ends_at=NOW - 1.0)

    assert select_certificates(a_state(SHOP, ended), [SHOP], NOW)[SHOP] == ended
    assert (
        select_certificates(a_state(SHOP, ended, a_certificate(SHOP)), [SHOP], NOW)[SHOP].source
        is CertificateSource.ACME
    )


def test_a_certificate_serves_its_names_also_where_routes_are_for_any_host() -> None:
    state = a_state("", a_certificate(SHOP))

    assert list_ingress_hosts(state) == {ANY_HOST_NAME}
    assert list(select_certificates(state, list_ingress_hosts(state), NOW)) == [SHOP]


@pytest.mark.parametrize("host", ["localhost", "shop", "shop.internal", "shop.local", "10.0.0.1", "*", PARENT])
def test_no_authority_is_asked_for_what_none_certifies(host: str) -> None:
    assert explain_not_certifiable(host, by_dns=False)
    assert not names_needing_acme(a_state(host), {host}, ACME, NOW)


def test_hosts_below_a_wildcard_need_none_of_their_own_while_that_one_does_not_fail() -> None:
    state, hosts = a_state(SHOP, PARENT), {SHOP, PARENT, "a.shop.example.org"}
    failing = an_order(PARENT, failures=1)

    assert names_needing_acme(state, hosts, BY_DNS, NOW) == {PARENT, "a.shop.example.org"}
    assert names_needing_acme(state, hosts, ACME, NOW) == {SHOP, "a.shop.example.org"}
    assert SHOP in names_needing_acme(a_state(SHOP, failing), hosts, BY_DNS, NOW)
    assert SHOP not in names_needing_acme(a_state(SHOP, failing, a_certificate(PARENT)), hosts, BY_DNS, NOW)


def test_an_imported_certificate_is_left_to_people_until_it_nearly_ends() -> None:
    long, short = (
        a_certificate(SHOP, source=CertificateSource.IMPORTED, ends_at=NOW + days * DAY_S) for days in (30, 6)
    )

    assert not names_needing_acme(a_state(SHOP, long), {SHOP}, ACME, NOW)
    assert names_needing_acme(a_state(SHOP, short), {SHOP}, ACME, NOW) == {SHOP}


def test_what_was_certified_together_is_renewed_together_and_in_time() -> None:
    both = a_certificate(SHOP, "www.example.org", renew_at=NOW)

    assert plan_due_orders(a_state(SHOP, both), both.names, ACME, NOW - 1.0) == []
    assert plan_due_orders(a_state(SHOP, both), both.names, ACME, NOW) == [both.names]
    assert plan_due_orders(a_state(SHOP, both, an_order("www.example.org")), both.names, ACME, NOW) == [(SHOP,)]


def test_another_authority_is_asked_anew_while_the_certificate_of_the_first_is_served() -> None:
    state, other = (
        a_state(SHOP, a_certificate(SHOP), an_order("b.example.org")),
        AcmeOptions("https://other.example.net/"),
    )

    assert plan_due_orders(state, [SHOP], other, NOW) == [(SHOP,)]
    assert len(plan_certificate_cleanup(state, [SHOP, "b.example.org"], other, NOW)) == 1


def test_how_a_name_is_proved_changes_with_each_failure() -> None:
    offers = tuple(AcmeChallengeOffer(method, method, "token", True) for method in ("dns-01", "http-01", "tls-alpn-01"))
    standing = AcmeOrderStatus("order", "pending", (AcmeAuthorization(SHOP, "pending", offers),))

    def methods(acme: AcmeOptions) -> list[str]:
        steps = (next_order_step(an_order(SHOP, failures=n), standing, "key", acme.by_dns, (), NOW) for n in range(4))
        return [each.challenges[0].method for each in steps]  # type: ignore[union-attr]

    assert methods(ACME) == ["http-01", "tls-alpn-01", "http-01", "tls-alpn-01"]
    assert methods(BY_DNS) == ["dns-01", "http-01", "tls-alpn-01", "dns-01"]


def test_people_ask_for_a_renewal_and_remove_what_was_imported() -> None:
    state = a_state(SHOP, a_certificate(SHOP), a_certificate("b.example.org", source=CertificateSource.IMPORTED))
    waiting = a_state(SHOP, an_order(SHOP, failures=3, wait_until=NOW + DAY_S))

    assert [each.key for each in plan_certificate_renewal(state, SHOP).operations] == [f"certificates/acme/{SHOP}"]
    assert [each.key for each in plan_certificate_renewal(waiting, SHOP).operations] == [f"certificate_orders/{SHOP}"]
    assert [each.key for each in plan_certificate_removal(state, "b.example.org").operations] == [
        "certificates/imported/b.example.org"
    ]
    with pytest.raises(Refused, match=r"there is no host 'c\.example\.org'; there is shop\.example\.org"):
        plan_certificate_renewal(state, "c.example.org")
    with pytest.raises(Refused, match=r"there is no imported certificate .*; there is b\.example\.org"):
        plan_certificate_removal(state, SHOP)


def test_the_end_of_an_imported_certificate_is_told_in_time() -> None:
    state = a_state(SHOP, a_certificate(SHOP, source=CertificateSource.IMPORTED, ends_at=NOW + 10 * DAY_S))

    assert list_certificate_problems(state, NOW) == [
        f"{SHOP}: the imported certificate ends on 2026-03-11: import the next one"
    ]
    assert list_certificate_problems(state, NOW - 10 * DAY_S) == []
