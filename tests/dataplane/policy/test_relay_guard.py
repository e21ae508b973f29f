"""Tests that the destination node enforces network policy independently of the caller's node."""

import asyncio
import socket

import pytest

from lab.ports import a_free_port
from swarmlet.dataplane.policy.relay_guard import RelayPolicyChecker
from swarmlet.dataplane.protocol.table import (
    ANY_PORT,
    UDP,
    AllowedCaller,
    PublishedAddress,
    Route,
    RoutingTable,
    RoutingUpdate,
    StateVersion,
)
from swarmlet.dataplane.proxy.relay import RelayHeader
from swarmlet.model.ids import Address, TaskId
from tests.dataplane.protocol.test_directory import BLOG_WEB, DB, WEB
from tests.dataplane.relay_nodes import TwoNodes, two_nodes
from tests.network.network_builders import BOB, DEADLINE_S, a_backend, a_table, an_endpoint, send_and_receive, until

TASK, STAMP = TaskId("t1"), StateVersion(("log", 1, ""), 1)
PUBLISHED = an_endpoint(TASK, node=BOB)
NAMED = PUBLISHED._replace(own_address="10.210.2.2")


def a_guard(callers: tuple[AllowedCaller, ...] | None = None) -> RelayPolicyChecker:
    table, route = RoutingTable(), Route(DB.id, (an_endpoint(TASK, Address("10.210.2.2", ANY_PORT)),), callers=callers)
    table.apply_update(RoutingUpdate(STAMP, True, True, {PublishedAddress(DB.address, ANY_PORT): route}))
    guard = RelayPolicyChecker(table)
    guard.update_services(STAMP, True, (WEB, DB, BLOG_WEB))
    return guard


def call_from_another_network(nodes: TwoNodes, task: Address) -> RelayPolicyChecker:
    guard = a_guard()
    guard.update_local_tasks({"127.0.0.1": BLOG_WEB.id}, is_complete=True)
    nodes.policy = guard
    nodes.serving[TASK, 80] = task
    return guard


def join_networks(guard: RelayPolicyChecker) -> None:
    guard.update_services(STAMP, True, (DB, BLOG_WEB._replace(networks=DB.networks)))


@pytest.mark.parametrize(
    ("caller", "callers", "is_admitted"),
    [
        (WEB.id, None, True),
        (BLOG_WEB.id, None, False),
        (WEB.id, (), False),
        (WEB.id, (AllowedCaller(WEB.id, ports=(80,)),), True),
        (WEB.id, (AllowedCaller(WEB.id, ports=(81,)),), False),
        (WEB.id, (AllowedCaller(addresses="10.210.1.0/24"),), True),
        ("shop.unheard", (), True),
        ("", (), True),
    ],
)
def test_relay_is_authorized_by_the_service_of_the_caller(
    caller: str, callers: tuple[AllowedCaller, ...] | None, is_admitted: bool
) -> None:
    assert a_guard(callers).is_allowed(RelayHeader(TASK, 80, caller=caller), "10.210.1.9") is is_admitted


async def test_a_connection_by_name_waits_until_both_nodes_allow_it() -> None:
    named, published = a_free_port(), a_free_port()
    async with a_backend("db") as db, two_nodes() as nodes:
        guard = call_from_another_network(nodes, db.address)
        nodes.proxy.update(a_table(named, NAMED) | a_table(published, PUBLISHED))
        asking = asyncio.create_task(send_and_receive(named))
        await until(lambda: nodes.relay_server.refused > 0)
        assert db.accepted == 0 and await send_and_receive(published) == b"db"

        join_networks(guard)

        assert await asking == b"db"


async def test_a_datagram_passes_only_where_both_nodes_allow_it() -> None:
    port = a_free_port()
    with socket.socket(type=socket.SOCK_DGRAM) as task, socket.socket(type=socket.SOCK_DGRAM) as client:
        task.bind(("127.0.0.1", 0))
        task.settimeout(DEADLINE_S)
        async with two_nodes() as nodes:
            guard = call_from_another_network(nodes, Address(*task.getsockname()))
            nodes.proxy.update({PublishedAddress("", port, UDP): Route(DB.id, (NAMED,))})
            client.sendto(b"refused", ("127.0.0.1", port))
            await until(lambda: nodes.proxy.counters.datagrams_dropped == 1)

            join_networks(guard)
            client.sendto(b"allowed", ("127.0.0.1", port))

            assert await asyncio.to_thread(task.recv, 99) == b"allowed"
