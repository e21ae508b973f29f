"""Property tests for encoding and applying routing table updates."""

import msgpack
from hypothesis import given
from hypothesis import strategies as st

from swarmlet.dataplane.protocol.table import (
    ANY_PORT,
    DEFAULT_BALANCING,
    LOCAL_TASKS_KEY,
    UDP,
    AllowedCaller,
    BalancingOptions,
    PublishedAddress,
    Route,
    RoutedEndpoint,
    RoutingTable,
    RoutingUpdate,
    StateVersion,
)
from swarmlet.model.ids import Address, ServiceId, TaskId
from tests.network.network_builders import ALICE, BOB

PORTS = [
    PublishedAddress("10.211.0.5", ANY_PORT),
    PublishedAddress("10.211.0.6", ANY_PORT),
    LOCAL_TASKS_KEY,
    PublishedAddress("", 80),
    PublishedAddress("10.0.0.1", 443),
    PublishedAddress("", 80, UDP),
]
TASKS = [TaskId(name) for name in "abcd"]
OURS, OTHER = ("log", 1, ""), ("log", 2, "recovered")

endpoints = st.builds(
    RoutedEndpoint,
    st.sampled_from([ALICE, BOB]),
    st.sampled_from(TASKS),
    st.just(80),
    st.sampled_from([None, Address("127.0.0.1", 5)]),
    st.booleans(),
    st.sampled_from(["", "10.210.1.2", "10.210.1.3"]),
    st.integers(0, 9),
    st.booleans(),
    st.booleans(),
    st.sampled_from([(), (80, 443)]),
    st.integers(0, 9),
    distance_ms=st.sampled_from([0, 100]),
)
callers = st.builds(AllowedCaller, st.just("shop.web"), st.just(""), st.just(""), st.sampled_from([(), (80,)]))


@st.composite
def routes(draw: st.DrawFn) -> Route:
    """Generate a route in which each task has an endpoint, has an unknown status, or is absent."""
    served = draw(st.lists(endpoints, unique_by=lambda endpoint: endpoint.task))
    silent = draw(st.sets(st.sampled_from(TASKS))) - {endpoint.task for endpoint in served}
    by_task = tuple(sorted(served, key=lambda endpoint: endpoint.task))
    named = draw(st.none() | st.lists(callers, max_size=2).map(tuple))
    choice = draw(st.sampled_from([DEFAULT_BALANCING, BalancingOptions(is_sticky=True, idle_s=3.0)]))
    return Route(ServiceId("shop.web"), by_task, tuple(sorted(silent)), named, draw(st.booleans()), choice)


updates = st.builds(
    RoutingUpdate,
    st.builds(StateVersion, st.sampled_from([OURS, OTHER]), st.integers(0, 5)),
    st.booleans(),
    st.booleans(),
    st.dictionaries(st.sampled_from(PORTS), st.none() | routes()),
)


@given(updates)
def test_update_survives_a_pack_and_unpack_round_trip(update: RoutingUpdate) -> None:
    assert RoutingUpdate.unpack(update.pack()) == update


def test_trailing_default_fields_are_not_sent() -> None:
    """This lets a process of the previous release read a table that uses no new fields."""
    route = Route(ServiceId("shop.web"), (RoutedEndpoint(ALICE, TASKS[0], 80, None),))
    packed = msgpack.unpackb(RoutingUpdate(StateVersion(OURS, 1), True, True, {PORTS[3]: route}).pack())

    assert packed[-1] == [[["", 80, "tcp"], ["shop.web", [[ALICE, "a", 80, None]]]]]


def test_restarted_task_gets_its_new_address_before_it_is_healthy() -> None:
    table, old = RoutingTable(), RoutedEndpoint(ALICE, TASKS[0], 0, None, own_address="10.210.1.2")
    new = old._replace(own_address="10.210.1.3", is_unready=True)

    for route in (Route(ServiceId("shop.web"), (old,)), Route(ServiceId("shop.web"), (new,), unheard=(new.task,))):
        table.apply_update(RoutingUpdate(StateVersion(OURS, 1), True, True, {PORTS[0]: route}))

    assert table.routes[PORTS[0]].endpoints == (new,)


def test_host_network_task_is_not_mapped_to_a_service_ip() -> None:
    table, node = RoutingTable(), "192.0.2.7"
    route = Route(ServiceId("shop.web"), (RoutedEndpoint(ALICE, TASKS[0], 9100, None, own_address=node),))
    assert table.apply_update(RoutingUpdate(StateVersion(OURS, 1), True, True, {PORTS[0]: route}))
    assert table.service_ip_by_task_ip == {}


@given(st.lists(updates, max_size=8))
def test_endpoint_is_kept_while_its_task_status_is_unknown(sent: list[RoutingUpdate]) -> None:
    table = RoutingTable()
    for update in sent:
        before = dict(table.routes)
        if not table.apply_update(update):
            assert table.routes == before
            continue
        for published, route in before.items():
            reported = update.routes.get(published) if update.is_full else update.routes.get(published, route)
            if reported is None:
                assert published not in table.routes
                continue
            served = {endpoint.task for endpoint in route.endpoints if not endpoint.is_unready}
            left = served - {endpoint.task for endpoint in table.routes[published].endpoints}
            assert not left & set(reported.unheard)
            assert {endpoint.task for endpoint in reported.endpoints} <= {
                endpoint.task for endpoint in table.routes[published].endpoints
            }


@given(st.lists(updates, max_size=8))
def test_older_or_foreign_table_is_accepted_only_from_an_up_to_date_agent(sent: list[RoutingUpdate]) -> None:
    table = RoutingTable()
    for update in sent:
        before = table.stamp
        if table.apply_update(update) and before is not None and not update.is_up_to_date:
            assert update.stamp.lineage == before.lineage and update.stamp.revision >= before.revision


@given(st.lists(updates, max_size=8))
def test_task_address_index_is_consistent_with_the_routes(sent: list[RoutingUpdate]) -> None:
    table = RoutingTable()
    for update in sent:
        table.apply_update(update)
        for address, owner in table.service_ip_by_task_ip.items():
            assert address in {endpoint.own_address for endpoint in table.routes[owner].endpoints}


def test_incremental_update_is_accepted_only_on_top_of_its_base() -> None:
    table, route = RoutingTable(), Route(ServiceId("shop.web"), ())
    whole, change = (
        RoutingUpdate(StateVersion(OURS, 5), False, is_whole, {PORTS[3]: route}) for is_whole in (True, False)
    )
    assert not table.apply_update(change)
    assert table.apply_update(whole) and table.apply_update(change)

    older = change._replace(stamp=StateVersion(OURS, 4))
    assert not table.apply_update(older)
    assert not table.apply_update(change), "the one before it is missing"
    assert table.apply_update(whole)
    table.require_full_update()
    assert not table.apply_update(change)
