"""Agents that accept no connections: offered links and relays, tunnels between two of them, and the dial-back."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from lab.certificates import CA
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from lab.ports import a_free_address
from lab.rpcs import raw_call, raw_stream
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer
from swarmlet.cluster.pki.peer_tls import PeerTlsContexts
from swarmlet.cluster.reachability.dial_back import DialBackRpc
from swarmlet.cluster.transport.errors import NoConnection, PeerUnavailable
from swarmlet.cluster.transport.peers import PeerNetwork
from swarmlet.cluster.transport.relays.sizing import OFFERS_PER_PROCESS
from swarmlet.cluster.transport.tunnels import FORWARD
from swarmlet.model.ids import NO_ADDRESS, NodeId
from tests.cluster.transport.test_relays import open_recorder, two_agents
from tests.cluster.transport.transport_builders import (
    ALICE,
    ANY_PORT,
    BOB,
    CAROL,
    DEADLINE_S,
    Cluster,
    a_cluster,
    until,
)


async def name_sender(sender: NodeId, _body: bytes) -> bytes:
    return sender.encode()


async def start_behind_nat(cluster: Cluster, node: NodeId, server: PeerNetwork) -> PeerNetwork:
    home = await cluster.start(node)
    cluster.addresses[node] = NO_ADDRESS
    home.serve(raw_call("who"), name_sender)
    cluster.gateways[node] = [server.node_id]
    home.offered_links.maintain({server.node_id: 1})
    await until(lambda: server.has_offered_link(node))
    return home


async def test_call_uses_the_connection_that_the_peer_opened_also_after_it_was_lost() -> None:
    async with a_cluster() as cluster:
        alice = await cluster.start(ALICE)
        bob = await start_behind_nat(cluster, BOB, alice)
        assert await alice.call(BOB, raw_call("who"), b"", DEADLINE_S) == ALICE.encode()
        bob.abort_connections(ALICE)
        await until(lambda: not alice.has_offered_link(BOB))
        await until(lambda: alice.has_offered_link(BOB))
        assert await alice.call(BOB, raw_call("who"), b"", DEADLINE_S) == ALICE.encode()


async def test_call_to_a_peer_that_has_not_connected_says_so() -> None:
    async with a_cluster() as cluster:
        alice = await cluster.start(ALICE)
        cluster.addresses[BOB] = NO_ADDRESS
        with pytest.raises(NoConnection, match="accepts no connections"):
            await alice.call(BOB, raw_call("who"), b"", DEADLINE_S)


async def test_tunnel_keeps_the_callers_identity_and_carries_large_streams() -> None:
    chunk = bytes(range(256)) * 1024

    async def stream(_sender: NodeId, _body: bytes) -> AsyncIterator[bytes]:
        for _ in range(40):
            yield chunk

    async with a_cluster() as cluster:
        gateway = await cluster.start(ALICE)
        bob, carol = [await start_behind_nat(cluster, node, gateway) for node in (BOB, CAROL)]
        carol.serve(raw_stream("data"), stream)
        assert await bob.call(CAROL, raw_call("who"), b"", DEADLINE_S) == BOB.encode()
        assert [item async for item in bob.stream(CAROL, raw_stream("data"), b"")] == [chunk] * 40


async def test_gateway_cannot_answer_in_place_of_the_target() -> None:
    async with a_cluster() as cluster:
        gateway = await cluster.start(ALICE)
        bob = await start_behind_nat(cluster, BOB, gateway)
        cluster.addresses[CAROL] = NO_ADDRESS
        gateway.serve(raw_call("who"), name_sender)
        gateway.serve(FORWARD, lambda sender, _request, channel: gateway.tunnels.deliver(sender, None, channel))
        with pytest.raises(PeerUnavailable, match=f"belongs to node {ALICE}"):
            await bob.call(CAROL, raw_call("who"), b"", DEADLINE_S)


async def test_tunnel_ends_with_its_gateway() -> None:
    async def hang(_sender: NodeId, _body: bytes) -> bytes:
        await gateway_is_needed.put(None)
        return await asyncio.Future[bytes]()

    gateway_is_needed = asyncio.Queue[None]()
    async with a_cluster() as cluster:
        gateway = await cluster.start(ALICE)
        bob, carol = [await start_behind_nat(cluster, node, gateway) for node in (BOB, CAROL)]
        carol.serve(raw_call("hang"), hang)
        call = asyncio.create_task(bob.call(CAROL, raw_call("hang"), b"", DEADLINE_S))
        await gateway_is_needed.get()
        await gateway.close()
        with pytest.raises(PeerUnavailable):
            await call


async def test_data_plane_certificate_cannot_offer_a_link_for_calls() -> None:
    async with a_cluster() as cluster:
        alice, relay_only = (
            await cluster.start(ALICE),
            PeerTlsContexts(*CA.credentials(BOB).relay_pem, gate=PeerAuthorizer()),
        )
        async with PeerNetwork(
            BOB, relay_only, ANY_PORT, cluster.addresses.get, a_connection_budget(), hooks=TRUSTING_HOOKS
        ) as data_plane:
            data_plane.offered_links.maintain({ALICE: 1})
            await until(lambda: alice.counters.inbound.rejected > 0)
            assert not alice.has_offered_link(BOB)


async def test_more_relays_than_offers_are_open_at_once() -> None:
    async with a_cluster() as cluster:
        alice, bob = await two_agents(cluster, [])
        cluster.addresses[BOB] = NO_ADDRESS
        assert not alice.can_relay_to(BOB)
        bob.offered_relays.maintain({ALICE: OFFERS_PER_PROCESS})
        await until(lambda: alice.can_relay_to(BOB))
        for recorder in [await open_recorder(alice, timeout_s=DEADLINE_S) for _ in range(3 * OFFERS_PER_PROCESS)]:
            assert recorder.transport is not None
            recorder.transport.write(b"hello")
            recorder.end()
            await until(lambda recorder=recorder: recorder.received == b"hello")


async def test_offer_for_which_a_relay_waited_is_replaced_by_two() -> None:
    async with a_cluster() as cluster:
        alice, bob = await two_agents(cluster, [])
        cluster.addresses[BOB] = NO_ADDRESS
        bob.offered_relays.maintain({ALICE: 1})
        await open_recorder(alice, timeout_s=DEADLINE_S)
        await until(lambda: len(bob.inbound.connections) == 1 + 2)


async def test_draining_process_gives_up_its_offers() -> None:
    async with a_cluster() as cluster:
        alice, bob = await two_agents(cluster, [])
        cluster.addresses[BOB] = NO_ADDRESS
        bob.offered_relays.maintain({ALICE: 1})
        await until(lambda: alice.can_relay_to(BOB))
        successor = await cluster.start(ALICE)
        alice.stop_accepting()
        await until(lambda: successor.can_relay_to(BOB))


async def test_dial_back_reports_only_addresses_that_lead_to_the_caller() -> None:
    async with a_cluster() as cluster:
        alice, bob, carol = [await cluster.start(node) for node in (ALICE, BOB, CAROL)]
        DialBackRpc(alice)
        client, claimed = DialBackRpc(bob), [a_free_address(), carol.address, bob.address]
        (report,) = await client.collect_reports([CAROL, ALICE], claimed)  # Carol does not know the call
        assert report.reached == (bob.address,)
