"""Whom a process spends its descriptors on."""

import pytest

from swarmlet._util.connection_budget import (
    BUFFER_BYTES_MAX,
    BUFFER_BYTES_MIN,
    WARNING_DURATION_S,
    ConnectionBudget,
    DescriptorQuota,
    compute_buffer_limit,
)


@pytest.mark.parametrize("descriptors", [64, 256, 1_024, 20_000, 1 << 30])
def test_all_kinds_of_clients_together_leave_the_control_plane_its_part(descriptors: int) -> None:
    budget = ConnectionBudget.from_descriptor_limit(descriptors)

    limits = [
        account.limit for account in (budget.api, budget.published, budget.peers, budget.relays, budget.strangers)
    ]

    assert min(limits) >= 1
    assert sum(limits) <= descriptors - min(descriptors // 4, 2_048)


def test_descriptors_go_back_when_the_last_holder_lets_go() -> None:
    account = DescriptorQuota("clients", 3)
    client = account.take(2, 0.0)
    assert client is not None
    upstream = client.hold()

    client.release()
    assert account.take(2, 0.0) is None
    upstream.release()

    assert account.used == 0
    assert account.take(2, 0.0) is not None


def test_another_account_pays_when_it_has_enough_left() -> None:
    first, second = DescriptorQuota("strangers", 2), DescriptorQuota("relays", 1)
    grants = [first.take(1, 0.0), first.take(1, 0.0)]

    paid = [grant.transfer_to(second, 0.0) for grant in grants if grant]

    assert paid == [True, False]
    assert (first.used, second.used) == (1, 1)
    assert grants[0] and grants[0].transfer_to(second, 0.0), "who pays already goes on"
    for grant in grants:
        assert grant
        grant.release()
    assert (first.used, second.used) == (0, 0)


def test_one_who_takes_all_leaves_the_last_part_to_others() -> None:
    account, greedy = DescriptorQuota("clients", 100), 0
    while account.take(1, 0.0, greedy, sharers=2):
        greedy += 1

    others = 0
    while account.take(1, 0.0, others, sharers=2):
        others += 1

    assert (greedy, others) == (75, 25)
    assert DescriptorQuota("clients", 100).take(100, 0.0) is not None, "one alone may have all"


def test_refusals_are_told_while_they_last() -> None:
    account = DescriptorQuota("API", 0)
    assert account.refusal_warning(0.0) is None

    account.take(1, 100.0)
    account.take(1, 110.0)

    assert account.refused == 2
    assert "API: 2 connections were refused" in str(account.refusal_warning(111.0))
    assert account.refusal_warning(110.0 + WARNING_DURATION_S + 1) is None


def test_buffers_shrink_as_connections_come() -> None:
    sizes = [compute_buffer_limit(count) for count in (0, 100, 1_000, 100_000)]

    assert sizes == sorted(sizes, reverse=True)
    assert (sizes[0], sizes[-1]) == (BUFFER_BYTES_MAX, BUFFER_BYTES_MIN)
