"""How a process divides its file descriptors between kinds of connections."""

from functools import partial

import pytest

from swarmlet._util.connection_budget import (
    WARNING_DURATION_S,
    ConnectionBudget,
    DescriptorQuota,
)


@pytest.mark.parametrize("descriptors", [64, 256, 1_024, 20_000, 1 << 30])
def test_client_quotas_leave_a_descriptor_reserve_for_the_control_plane(descriptors: int) -> None:
    budget = ConnectionBudget.from_descriptor_limit(descriptors)

    limits = [
        account.limit for account in (budget.api, budget.published, budget.peers, budget.relays, budget.strangers)
    ]

    assert min(limits) >= 1
    assert sum(limits) <= descriptors - min(descriptors // 4, 2_048)


def test_descriptors_are_returned_when_the_last_holder_releases_them() -> None:
    account = DescriptorQuota("clients", 3)
    client = account.reserve(2, 0.0)
    assert client is not None
    upstream = client.add_reference()

    client.release()
    assert account.reserve(2, 0.0) is None
    upstream.release()

    assert account.used == 0
    assert account.reserve(2, 0.0) is not None


def test_a_grant_transfers_to_another_quota_only_if_it_has_capacity() -> None:
    first, second = DescriptorQuota("strangers", 2), DescriptorQuota("relays", 1)
    grants = [first.reserve(1, 0.0), first.reserve(1, 0.0)]

    paid = [grant.transfer_to(second, 0.0) for grant in grants if grant]

    assert paid == [True, False]
    assert (first.used, second.used) == (1, 1)
    assert grants[0] and grants[0].transfer_to(second, 0.0), "who pays already goes on"
    for grant in grants:
        assert grant
        grant.release()
    assert (first.used, second.used) == (0, 0)


def test_a_greedy_port_cannot_take_the_last_quarter_of_a_shared_quota() -> None:
    account, greedy = DescriptorQuota("clients", 100), 0
    while account.reserve(1, 0.0, "shop", greedy):
        greedy += 1

    assert greedy == 75
    assert account.reserve(1, 0.0, "shop") is not None
    assert DescriptorQuota("clients", 100).reserve(100, 0.0) is not None, "a quota without owners can be used up"


def test_a_stack_with_many_ports_leaves_an_eighth_of_a_quota_to_the_others() -> None:
    account = DescriptorQuota("clients", 800)

    shop, bank = ([*iter(partial(account.reserve, 1, 0.0, stack), None)] for stack in ("shop", "bank"))

    assert (len(shop), len(bank)) == (700, 88)
    for grant in shop:
        grant.release()
    assert account.limit_for("shop") == 712 and account.reserve(1, 0.0, "shop") is not None


def test_recent_refusals_produce_a_warning_that_expires() -> None:
    account = DescriptorQuota("API", 0)
    assert account.refusal_warning(0.0) is None

    account.reserve(1, 100.0)
    account.reserve(1, 110.0)

    assert account.refused == 2
    assert "API: 2 connections were refused" in str(account.refusal_warning(111.0))
    assert account.refusal_warning(110.0 + WARNING_DURATION_S + 1) is None
