"""Tests for the load balancer's endpoint selection."""

from collections import Counter

from swarmlet.dataplane.protocol.table import BalancingOptions, RoutedEndpoint
from swarmlet.dataplane.proxy.balancer import FAILURE_BACKOFF, OPEN_AFTER_S, REFUSED_S, Balancer, EndpointLoad
from swarmlet.model.ids import TaskId
from tests.network.network_builders import an_endpoint


def choose_and_hold(balancer: Balancer, count: int, now: float = 0.0) -> list[str]:
    chosen = []
    for _ in range(count):
        load = balancer.select_endpoint(now, ())
        assert load is not None
        load.active += 1
        chosen.append(load.endpoint.task)
    return chosen


def test_least_loaded_endpoint_is_selected() -> None:
    balancer = Balancer()
    balancer.update([an_endpoint(name) for name in "abc"])

    assert sorted(choose_and_hold(balancer, 9)) == list("aaabbbccc")
    balancer.update([an_endpoint(name) for name in "abcd"])

    assert choose_and_hold(balancer, 3) == list("ddd")


def test_short_connections_rotate_from_a_different_start_per_node() -> None:
    first = []
    for first_turn in range(3):
        balancer = Balancer(first_turn)
        balancer.update([an_endpoint(name) for name in "abc"])
        chosen = [balancer.select_endpoint(0.0, ()) for _ in range(6)]
        names = [load.endpoint.task for load in chosen if load]
        assert sorted(names[:3]) == list("abc") == sorted(names[3:])
        first.append(names[0])

    assert sorted(first) == list("abc")


def test_sticky_balancing_keeps_clients_on_their_endpoints() -> None:
    balancer, choice = Balancer(), BalancingOptions(is_sticky=True)
    ids = [f"0c9d1e77ab{number:02}" for number in range(5)]
    clients = [f"192.0.{number // 250}.{number % 250}" for number in range(1_000)]

    def chosen() -> dict[str, str]:
        found = {client: balancer.select_endpoint(0.0, (), client) for client in clients}
        return {client: load.endpoint.task for client, load in found.items() if load}

    balancer.update([an_endpoint(name) for name in ids], choice)
    before = chosen()
    assert chosen() == before
    shares = Counter(before.values())
    assert len(shares) == 5 and min(shares.values()) > 150

    balancer.update([an_endpoint(name) for name in ids[1:]], choice)
    moved = {client: task for client, task in chosen().items() if task != before[client]}
    assert moved.keys() == {client for client, task in before.items() if task == ids[0]}
    assert len(set(moved.values())) == 4

    balancer.update([an_endpoint(name) for name in ids], choice)
    assert chosen() == before


def test_near_endpoint_is_preferred_until_it_fails() -> None:
    far_away = an_endpoint("a")._replace(is_far=True)
    balancer = Balancer()
    balancer.update([far_away, an_endpoint("b")])

    assert choose_and_hold(balancer, 3) == ["b"] * 3
    near = balancer.select_endpoint(0.0, ())
    assert near is not None
    balancer.penalize(near, 0.0)
    assert choose_and_hold(balancer, 1) == ["a"]


def test_unconfirmed_endpoint_is_a_last_resort() -> None:
    balancer = Balancer()
    balancer.update([an_endpoint("a")._replace(is_unconfirmed=True), an_endpoint("b")])

    assert choose_and_hold(balancer, 3) == list("bbb")
    vouched = balancer.select_endpoint(0.0, ())
    assert vouched is not None
    balancer.penalize(vouched, 0.0)
    assert choose_and_hold(balancer, 1) == ["a"]


def test_a_failed_endpoint_is_the_last_choice_for_a_while() -> None:
    balancer = Balancer()
    balancer.update([an_endpoint("a"), an_endpoint("b")])
    failed = balancer.select_endpoint(0.0, ())
    assert failed is not None
    balancer.penalize(failed, 0.0)

    assert failed.endpoint.task not in choose_and_hold(balancer, 4, now=0.1)
    assert balancer.select_endpoint(FAILURE_BACKOFF.initial_s + 0.1, ()) is failed
    balancer.update([failed.endpoint])
    balancer.penalize(failed, 0.0)
    assert balancer.select_endpoint(0.1, ()) is failed
    assert balancer.select_endpoint(0.1, {failed}) is None


def test_backoff_grows_with_repeated_endpoint_failures() -> None:
    balancer = Balancer()
    balancer.update([an_endpoint("a"), an_endpoint("b")])
    failed = balancer.select_endpoint(0.0, ())
    assert failed is not None
    for _ in range(3):
        balancer.penalize(failed, 0.0)
    assert failed.endpoint.task not in choose_and_hold(balancer, 4, now=3 * FAILURE_BACKOFF.initial_s)
    assert {stat.task: stat.state for stat in balancer.endpoint_stats(0.1)}[failed.endpoint.task] == "passed over"

    for _ in range(2_000):
        balancer.penalize(failed, 0.0)
    assert balancer.select_endpoint(FAILURE_BACKOFF.max_s + 0.1, ()) is failed
    balancer.record_success(failed, 0.002)
    balancer.penalize(failed, 0.0)
    assert balancer.select_endpoint(FAILURE_BACKOFF.initial_s + 0.1, ()) is failed


def test_unready_endpoint_is_used_only_after_waiting_with_no_alternative() -> None:
    balancer, starting = Balancer(), an_endpoint("a")._replace(is_unready=True)
    balancer.update([starting])
    assert balancer.select_endpoint(0.0, (), has_waited=False) is None
    found = balancer.select_endpoint(0.0, ())
    assert found is not None
    for _ in range(5):
        balancer.penalize(found, 0.0)

    balancer.update([an_endpoint("a"), starting._replace(task=TaskId("b"))])
    ready = balancer.select_endpoint(1.0, ())
    assert ready is found, "what it did while it started says nothing"
    assert balancer.select_endpoint(1.0, {ready}) is None, "who was refused tries it again"


def a_refused_port(*endpoints: RoutedEndpoint) -> Balancer:
    """Return a balancer whose endpoints have all refused a connection at time 0."""
    balancer, tried = Balancer(), list[EndpointLoad]()
    balancer.update(endpoints)
    while (load := balancer.select_endpoint(0.0, tried)) is not None:
        balancer.penalize(load, 0.0, is_refused=True)
        tried.append(load)
    return balancer


def test_port_counts_as_closed_once_all_endpoints_keep_refusing() -> None:
    ready = [an_endpoint(name)._replace(ready_at=1_000) for name in "ab"]
    settled_at = 1_000.0 + OPEN_AFTER_S
    balancer = a_refused_port(*ready)

    assert not balancer.is_port_closed(0.0, settled_at), "one that has just ended is soon told of"
    assert balancer.is_port_closed(REFUSED_S, settled_at)
    assert not balancer.is_port_closed(REFUSED_S, settled_at - 1), "it may be starting"

    first = balancer.select_endpoint(0.0, ())
    assert first is not None
    balancer.penalize(first, 0.0)
    assert not balancer.is_port_closed(REFUSED_S, settled_at), "it can't be reached at all"


def test_port_is_not_closed_while_an_endpoint_may_still_listen() -> None:
    ready, later = an_endpoint("a")._replace(ready_at=1), 1_000_000.0

    for other in (an_endpoint("b"), an_endpoint("b")._replace(ready_at=1, is_unconfirmed=True)):
        assert not a_refused_port(ready, other).is_port_closed(later, later)
    assert not Balancer().is_port_closed(later, later)

    balancer = Balancer()
    balancer.update([ready])
    load = balancer.select_endpoint(0.0, ())
    assert load is not None
    balancer.record_success(load, 0.001)
    balancer.penalize(load, 0.0, is_refused=True)
    assert not balancer.is_port_closed(later, later), "it has answered there before, and is being restarted"
