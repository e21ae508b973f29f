"""Tests for selecting a host's certificate and deciding which names to order through ACME."""

import pytest

from swarmlet.features.ingress.certificates.core.commands import plan_certificate_removal, plan_certificate_renewal
from swarmlet.features.ingress.certificates.core.orders import (
    AcmeAuthorization,
    AcmeChallengeOffer,
    AcmeOrderStatus,
    next_order_step,
)
from swarmlet.features.ingress.certificates.core.planning import (
    DAY_S,
    AcmeOptions,
    names_needing_acme,
    plan_certificate_cleanup,
    plan_due_orders,
)
from swarmlet.features.ingress.certificates.core.problems import list_certificate_problems
from swarmlet.model.certificates import AcmeAccount, CertificateSource
from swarmlet.model.clones import Clone
from swarmlet.model.objects import Service
from swarmlet.network.certificate_hosts import (
    ANY_HOST_NAME,
    explain_not_certifiable,
    list_ingress_hosts,
    select_certificates,
)
from swarmlet.node.config.settings import LETS_ENCRYPT
from swarmlet.workloads.admission import AdmissionError
from tests.workloads.controllers.certificates_builders import (
    AUTHORITY,
    NOW,
    a_certificate,
    a_service,
    a_state,
    an_order,
)

ACME, BY_DNS = AcmeOptions(AUTHORITY), AcmeOptions(AUTHORITY, "dns")
SHOP, PARENT = "shop.example.org", "*.example.org"


def test_selection_prefers_imported_then_exact_name_then_latest_expiry() -> None:
    by_acme, later = a_certificate(SHOP), a_certificate(SHOP, name="later", expires_at=NOW + 80 * DAY_S)
    wildcard, imported = a_certificate(PARENT), a_certificate(PARENT, source=CertificateSource.IMPORTED)

    for having, expected in (
        ((wildcard,), wildcard),
        ((wildcard, by_acme), by_acme),
        ((wildcard, by_acme, later), later),
        ((wildcard, by_acme, later, imported), imported),
    ):
        assert select_certificates(a_state(SHOP, *having), [SHOP], NOW)[SHOP] == expected


def test_expired_certificate_is_served_until_a_valid_one_exists() -> None:
    ended = a_certificate(SHOP, source=CertificateSource.IMPORTED, expires_at=NOW - 1.0)

    assert select_certificates(a_state(SHOP, ended), [SHOP], NOW)[SHOP] == ended
    assert (
        select_certificates(a_state(SHOP, ended, a_certificate(SHOP)), [SHOP], NOW)[SHOP].source
        is CertificateSource.ACME
    )


def test_certificate_is_selected_for_its_names_under_a_catch_all_route() -> None:
    state = a_state("", a_certificate(SHOP))

    assert list_ingress_hosts(state) == {ANY_HOST_NAME}
    assert list(select_certificates(state, list_ingress_hosts(state), NOW)) == [SHOP]


@pytest.mark.parametrize("host", ["localhost", "shop", "shop.internal", "shop.local", "10.0.0.1", "*", PARENT])
def test_no_order_for_names_that_public_cas_do_not_certify(host: str) -> None:
    assert explain_not_certifiable(host, by_dns=False)
    assert not names_needing_acme(a_state(host), {host}, AcmeOptions(LETS_ENCRYPT), NOW)


def test_only_other_cas_than_lets_encrypt_are_asked_for_private_names() -> None:
    private_names = {"wiki.internal", "git.corp", "nas", "*.home.arpa"}
    hosts = private_names | {"localhost", "shop.localhost", "10.0.0.1", ANY_HOST_NAME}
    staging = AcmeOptions("https://acme-staging-v02.api.letsencrypt.org/directory", "dns")

    assert names_needing_acme(a_state(), hosts, BY_DNS, NOW) == private_names
    assert not names_needing_acme(a_state(), hosts, staging, NOW)


def a_clone(name: str, host: str) -> tuple[Clone, Service]:
    clone = Clone(name=name, parent="shop", author="ada", created_at=0, data_at=0, step_since=0)
    return clone, a_service(host).model_copy(update={"id": f"{name}.web", "stack": name})


def test_clones_share_a_wildcard_that_production_does_not_depend_on() -> None:
    clones = (*a_clone("one", "one.example.org"), *a_clone("two", "two.example.org"))
    state, hosts = a_state(SHOP, *clones), {SHOP, "one.example.org", "two.example.org"}
    failing_state = a_state(SHOP, *clones, an_order(PARENT, problem="no such zone"))

    assert names_needing_acme(state, hosts, BY_DNS, NOW) == {SHOP, PARENT}
    assert names_needing_acme(state, hosts, ACME, NOW) == hosts
    assert names_needing_acme(failing_state, hosts, BY_DNS, NOW) == {*hosts, PARENT}
    assert "clones get their own certificates instead" in list_certificate_problems(failing_state, NOW)[0]


def test_wildcard_shares_no_order_with_the_names_that_it_covers() -> None:
    hosts = tuple(f"app{number:02}.example.org" for number in range(11))

    assert set(plan_due_orders(a_state(SHOP), {PARENT, *hosts}, BY_DNS, NOW)) == {(PARENT,), hosts}


def test_certificate_that_is_no_longer_renewed_gives_way_to_a_wildcard() -> None:
    wildcard = a_certificate(PARENT)

    assert (
        select_certificates(a_state(SHOP, wildcard, a_certificate(SHOP, renew_at=NOW)), [SHOP], NOW)[SHOP] == wildcard
    )


def test_renewal_of_a_host_renews_its_own_certificate_or_else_its_wildcard() -> None:
    (operation,) = plan_certificate_renewal(a_state(SHOP, a_certificate(SHOP), an_order(PARENT)), SHOP).operations
    assert operation.key == f"certificates/acme/{SHOP}"

    (operation,) = plan_certificate_renewal(a_state(SHOP, a_certificate(PARENT)), SHOP).operations
    assert operation.key == f"certificates/acme/{PARENT}"


def test_hosts_under_a_wildcard_get_own_certificates_only_if_its_order_fails() -> None:
    state, hosts = a_state(SHOP, PARENT), {SHOP, PARENT, "a.shop.example.org"}
    failing = an_order(PARENT, problem="no such zone")

    assert names_needing_acme(state, hosts, BY_DNS, NOW) == {PARENT, "a.shop.example.org"}
    assert names_needing_acme(state, hosts, ACME, NOW) == {SHOP, "a.shop.example.org"}
    assert SHOP in names_needing_acme(a_state(SHOP, failing), hosts, BY_DNS, NOW)
    assert SHOP not in names_needing_acme(a_state(SHOP, failing, a_certificate(PARENT)), hosts, BY_DNS, NOW)


def test_imported_certificate_is_replaced_by_acme_only_near_expiry() -> None:
    long, short = (
        a_certificate(SHOP, source=CertificateSource.IMPORTED, expires_at=NOW + days * DAY_S) for days in (30, 6)
    )

    assert not names_needing_acme(a_state(SHOP, long), {SHOP}, ACME, NOW)
    assert names_needing_acme(a_state(SHOP, short), {SHOP}, ACME, NOW) == {SHOP}


def test_names_sharing_a_certificate_are_renewed_together_when_due() -> None:
    both = a_certificate(SHOP, "www.example.org", renew_at=NOW)

    assert plan_due_orders(a_state(SHOP, both), both.names, ACME, NOW - 1.0) == []
    assert plan_due_orders(a_state(SHOP, both), both.names, ACME, NOW) == [both.names]
    assert plan_due_orders(a_state(SHOP, both, an_order("www.example.org")), both.names, ACME, NOW) == [(SHOP,)]


def test_changing_the_ca_reorders_certificates_and_removes_old_orders() -> None:
    state, other = (
        a_state(SHOP, a_certificate(SHOP), an_order("b.example.org")),
        AcmeOptions("https://other.example.net/"),
    )

    assert plan_due_orders(state, [SHOP], other, NOW) == [(SHOP,)]
    assert len(plan_certificate_cleanup(state, [SHOP, "b.example.org"], other, NOW)) == 1


def test_problem_of_a_ca_is_cleared_once_another_is_used() -> None:
    key = a_certificate(SHOP).private_key
    state = a_state(SHOP, AcmeAccount(directory=AUTHORITY, private_key=key, thumbprint="", problem="no response"))

    assert plan_certificate_cleanup(state, [SHOP], ACME, NOW) == []
    assert len(plan_certificate_cleanup(state, [SHOP], AcmeOptions("https://other.example.net/"), NOW)) == 1


def test_challenge_type_rotates_after_each_failure() -> None:
    offers = tuple(AcmeChallengeOffer(method, method, "token", True) for method in ("dns-01", "http-01", "tls-alpn-01"))
    standing = AcmeOrderStatus("order", "pending", (AcmeAuthorization(SHOP, "pending", offers),))

    def methods(acme: AcmeOptions) -> list[str]:
        steps = (next_order_step(an_order(SHOP, failures=n), standing, "key", acme.by_dns, (), NOW) for n in range(4))
        return [step.challenges[0].method for step in steps]  # type: ignore[union-attr]

    assert methods(ACME) == ["http-01", "tls-alpn-01", "http-01", "tls-alpn-01"]
    assert methods(BY_DNS) == ["http-01", "dns-01", "tls-alpn-01", "http-01"]


def test_manual_renewal_and_removal_of_an_imported_certificate() -> None:
    state = a_state(SHOP, a_certificate(SHOP), a_certificate("b.example.org", source=CertificateSource.IMPORTED))
    waiting = a_state(SHOP, an_order(SHOP, failures=3, wait_until=NOW + DAY_S))

    assert [operation.key for operation in plan_certificate_renewal(state, SHOP).operations] == [
        f"certificates/acme/{SHOP}"
    ]
    assert [operation.key for operation in plan_certificate_renewal(waiting, SHOP).operations] == [
        f"certificate_orders/{SHOP}"
    ]
    assert [operation.key for operation in plan_certificate_removal(state, "b.example.org").operations] == [
        "certificates/imported/b.example.org"
    ]
    with pytest.raises(AdmissionError, match=r"there is no host 'c\.example\.org'; there is shop\.example\.org"):
        plan_certificate_renewal(state, "c.example.org")
    with pytest.raises(AdmissionError, match=r"there is no imported certificate .*; there is b\.example\.org"):
        plan_certificate_removal(state, SHOP)


def test_upcoming_expiry_of_an_imported_certificate_is_reported() -> None:
    state = a_state(SHOP, a_certificate(SHOP, source=CertificateSource.IMPORTED, expires_at=NOW + 10 * DAY_S))

    assert list_certificate_problems(state, NOW) == [
        f"{SHOP}: the imported certificate expires on 2026-03-11: import a new one"
    ]
    assert list_certificate_problems(state, NOW - 10 * DAY_S) == []
