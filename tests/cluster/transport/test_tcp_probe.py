"""Whether a host takes connections: for an agent that works, one that stands still, and one that is gone."""

import asyncio
import resource
import socket
from itertools import pairwise

import pytest

from lab.ports import a_free_address
from swarmlet.cluster.transport import accepts_connections
from swarmlet.model.observed import Address
from tests.cluster.transport.transport_builders import ALICE, DEADLINE_S, a_cluster, until


async def test_a_process_that_stands_still_takes_connections() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:  # and never accepts
        assert await accepts_connections(Address(*listening.getsockname()), DEADLINE_S)


async def test_where_nobody_listens_the_host_says_so() -> None:
    with pytest.raises(ConnectionRefusedError):
        await accepts_connections(a_free_address(), DEADLINE_S)


async def test_who_has_no_descriptor_left_says_nothing_about_the_other_host() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    address = a_free_address()
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
    try:
        with pytest.raises(OSError, match="Too many open files"):
            await accepts_connections(address, DEADLINE_S)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def test_a_full_queue_looks_like_a_lost_host() -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full, socket.socket() as first:
        first.connect(full.getsockname())

        assert not await accepts_connections(Address(*full.getsockname()), 0.3)


async def test_a_peer_counts_knocks_apart_from_strangers() -> None:
    async with a_cluster() as cluster:
        alice = await cluster.start(ALICE)

        assert await accepts_connections(alice.address, DEADLINE_S)

        await until(lambda: alice.counters.inbound.knocks >= 1)
        assert alice.counters.inbound.strangers == 0


async def test_connections_that_have_waited_for_a_frozen_agent_are_taken_a_few_a_turn() -> None:
    async with a_cluster() as cluster, asyncio.timeout(10):
        alice = await cluster.start(ALICE)
        for _ in range(48):
            socket.create_connection(alice.address).close()

        seen = [0]
        while seen[-1] < 48:
            await asyncio.sleep(0)
            seen.append(alice.counters.inbound.knocks)

    assert max(after - before for before, after in pairwise(seen)) <= 16
