"""Tests for real data plane processes, with the test acting as the agent."""

import asyncio
import signal
import socket

import pytest

from lab.certificates import CA
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from lab.ports import a_free_port
from lab.stolen_node import hold_relay
from swarmlet.cluster.pki.peer_gate import PeerAuthorizer
from swarmlet.cluster.transport import PeerNetwork, PeerUnavailable, RemoteError
from swarmlet.cluster.transport.errors import NOT_PERMITTED
from swarmlet.cluster.transport.tunnels import DELIVER
from swarmlet.dataplane.launch import OUTPUT_FILE_NAME, PREVIOUS_OUTPUT_SUFFIX
from swarmlet.dataplane.protocol.messages import SOCKET_NAME, ControlKind, write_message
from swarmlet.dataplane.protocol.port_stats import decode_port_stats
from swarmlet.dataplane.protocol.table import LOCAL_TASKS_KEY, UDP, PublishedAddress, Route, RoutingUpdate, StateVersion
from swarmlet.model.ids import Address, NodeId
from tests.dataplane.dataplane_host import DataPlaneHost, wait_for_message
from tests.network.network_builders import DEADLINE_S, WEB, a_backend, a_table, an_endpoint, send_and_receive, until


async def test_second_process_exits_when_one_is_already_serving(host: DataPlaneHost) -> None:
    first = host.start()
    async with host.agent() as (_, output):
        await wait_for_message(output, ControlKind.SETUP)

        second = host.start()
        await until(lambda: second.poll() is not None)

        assert (first.poll(), second.returncode) == (None, 0)


async def test_crash_traceback_is_kept_after_a_restart(host: DataPlaneHost) -> None:
    first = host.start()
    async with host.agent() as (_, output):
        await wait_for_message(output, ControlKind.SETUP)
    first.send_signal(signal.SIGABRT)
    await until(lambda: first.poll() is not None)

    host.start()

    assert "__main__.py" in (host.directory / f"{OUTPUT_FILE_NAME}{PREVIOUS_OUTPUT_SUFFIX}").read_text()


async def test_failed_successor_does_not_interrupt_traffic(host: DataPlaneHost) -> None:
    host.start()
    port = a_free_port()
    async with a_backend("1") as one, host.agent() as (agent, output):
        table = RoutingUpdate(StateVersion(("log", 1, ""), 1), True, True, a_table(port, an_endpoint("a", one.address)))
        write_message(agent, ControlKind.ROUTING_UPDATE, table.pack())
        write_message(
            agent,
            ControlKind.START_SUCCESSOR,
            (*host.setup, "added by the next release"),
            ["false"],
            {"PATH": "/bin:/usr/bin"},
        )

        await wait_for_message(output, ControlKind.LOG, "data_plane_successor_failed")

        assert await send_and_receive(port, b"x") == b"1x"


async def test_port_stats_report_connections_and_failures_per_endpoint(host: DataPlaneHost) -> None:
    host.start()
    port, nobody = a_free_port(), PublishedAddress("", a_free_port())
    async with a_backend("1") as one, host.agent() as (agent, output):
        routes = a_table(port, an_endpoint("a", one.address), an_endpoint("b", Address("127.0.0.1", a_free_port())))
        routes[nobody] = Route(WEB, ())
        write_message(
            agent, ControlKind.ROUTING_UPDATE, RoutingUpdate(StateVersion(("log", 1, ""), 1), True, True, routes).pack()
        )
        await wait_for_message(output, ControlKind.REPORT, "'ports': 2")
        for _ in range(3):
            assert await send_and_receive(port, b"x") == b"1x"

        write_message(agent, ControlKind.PORT_STATS_REQUEST)
        (reported,) = await wait_for_message(output, ControlKind.PORT_STATS)

    served, empty = sorted(decode_port_stats(reported), key=lambda port: not port.endpoints)
    assert (empty.port, empty.service, empty.endpoints) == (nobody.port, WEB, ())
    found = {endpoint.task: endpoint for endpoint in served.endpoints}
    assert (found["a"].connected, found["a"].failed, found["a"].state) == (3, 0, "")
    assert found["a"].connect_ms > 0
    assert (found["b"].connected, found["b"].failed, found["b"].state) == (0, 1, "passed over")


async def test_client_of_a_service_scaled_to_zero_waits_for_its_first_task(host: DataPlaneHost) -> None:
    host.start()
    published, stamp = PublishedAddress("", a_free_port()), StateVersion(("log", 1, ""), 1)
    async with a_backend("1") as one, host.agent() as (agent, output):
        write_message(
            agent,
            ControlKind.ROUTING_UPDATE,
            RoutingUpdate(stamp, True, True, {published: Route(WEB, (), scales_to_zero=True)}).pack(),
        )
        await wait_for_message(output, ControlKind.REPORT, "'ports': 1")
        asking = asyncio.create_task(send_and_receive(published.port, b"x"))
        assert await wait_for_message(output, ControlKind.SERVICE_USED) == (WEB,)

        awake = Route(WEB, (an_endpoint("a", one.address),), scales_to_zero=True)
        write_message(agent, ControlKind.ROUTING_UPDATE, RoutingUpdate(stamp, True, False, {published: awake}).pack())

        assert await asking == b"1x"


async def test_first_datagram_to_a_service_scaled_to_zero_is_buffered(host: DataPlaneHost) -> None:
    host.start()
    published, stamp = PublishedAddress("", a_free_port(), UDP), StateVersion(("log", 1, ""), 1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as task, socket.socket(type=socket.SOCK_DGRAM) as client:
        task.bind(("127.0.0.1", 0))
        task.setblocking(False)
        async with host.agent() as (agent, output):
            write_message(
                agent,
                ControlKind.ROUTING_UPDATE,
                RoutingUpdate(stamp, True, True, {published: Route(WEB, (), scales_to_zero=True)}).pack(),
            )
            await wait_for_message(output, ControlKind.REPORT, "'ports': 1")
            for _ in range(3):
                client.sendto(b"wake up", ("127.0.0.1", published.port))
            assert await wait_for_message(output, ControlKind.SERVICE_USED) == (WEB,)

            awake = Route(WEB, (an_endpoint("a", Address(*task.getsockname())),), scales_to_zero=True)
            write_message(
                agent, ControlKind.ROUTING_UPDATE, RoutingUpdate(stamp, True, False, {published: awake}).pack()
            )

            async with asyncio.timeout(DEADLINE_S):
                assert await asyncio.get_running_loop().sock_recv(task, 100) == b"wake up"
            write_message(agent, ControlKind.PORT_STATS_REQUEST)
            await wait_for_message(output, ControlKind.PORT_STATS)
            with pytest.raises(BlockingIOError):
                task.recv(100)


async def test_malformed_message_closes_only_the_agent_connection(host: DataPlaneHost) -> None:
    process = host.start()
    async with host.agent() as (agent, output):
        write_message(agent, ControlKind.ROUTING_UPDATE, b"rubbish")
        async with asyncio.timeout(DEADLINE_S):
            assert ControlKind.SETUP in [kind async for kind, _ in output]

    async with host.agent() as (_, output):
        await wait_for_message(output, ControlKind.SETUP)
        assert process.poll() is None


async def test_busy_relay_port_is_bound_as_soon_as_it_is_free(host: DataPlaneHost) -> None:
    with socket.create_server(host.setup.relays):
        host.start()
        async with host.agent() as (_, output):
            await wait_for_message(output, ControlKind.REPORT, "other nodes cannot reach")

    async with host.agent() as (_, output):
        while "other nodes cannot reach" in str(await wait_for_message(output, ControlKind.REPORT)):
            pass
        with socket.create_connection(host.setup.relays):
            pass


async def test_process_exits_when_its_control_socket_is_deleted(host: DataPlaneHost) -> None:
    process = host.start()
    async with host.agent() as (_, output):
        await wait_for_message(output, ControlKind.SETUP)
        (host.directory / SOCKET_NAME).resolve().unlink()

    await until(lambda: process.poll() is not None)


@pytest.mark.parametrize("drains", [False, True])
async def test_t2_8_relay_of_a_removed_node_is_closed_even_while_draining(host: DataPlaneHost, drains: bool) -> None:
    first, stolen = host.start(), NodeId("stolen")
    credentials = CA.credentials(stolen)
    thief = PeerNetwork(
        stolen,
        credentials,
        Address("127.0.0.1", 0),
        lambda _: host.setup.relays,
        a_connection_budget(),
        hooks=TRUSTING_HOOKS,
    )
    async with a_backend("1") as one, thief, asyncio.timeout(DEADLINE_S):
        async with host.agent() as (agent, output):
            task = an_endpoint("a", one.address)
            table = RoutingUpdate(StateVersion(("log", 1, ""), 1), True, True, {LOCAL_TASKS_KEY: Route(WEB, (task,))})
            write_message(agent, ControlKind.ROUTING_UPDATE, table.pack())
            write_message(agent, ControlKind.PORT_STATS_REQUEST)
            await wait_for_message(output, ControlKind.PORT_STATS)
            relay = await hold_relay(thief, host.setup.node, task.task, task.target_port)
            if drains:
                first.terminate()
                await wait_for_message(output, ControlKind.LOG, "data_plane_draining")
                host.start()

        async with host.agent() as (agent, _):
            assert not relay.ended.done()
            write_message(agent, ControlKind.AUTHORIZED_PEERS, *PeerAuthorizer(removed=(stolen,)))

            await relay.ended
            with pytest.raises(PeerUnavailable):
                await hold_relay(thief, host.setup.node, task.task, task.target_port)


async def test_a_member_may_not_call_the_rpcs_of_the_transport(host: DataPlaneHost) -> None:
    class UnusedChannel:
        async def accept(self) -> None:
            raise AssertionError("the data plane has accepted a tunnel")

        async def send(self, message: bytes) -> None:
            raise NotImplementedError

        async def receive(self) -> bytes:
            raise NotImplementedError

    host.start()
    member = NodeId("member")
    network = PeerNetwork(
        member,
        CA.credentials(member),
        Address("127.0.0.1", 0),
        lambda _: host.setup.relays,
        a_connection_budget(),
        hooks=TRUSTING_HOOKS,
    )
    async with network, host.agent() as (_, output), asyncio.timeout(DEADLINE_S):
        await wait_for_message(output, ControlKind.SETUP)

        with pytest.raises(RemoteError) as refused:
            await network.duplex(host.setup.node, DELIVER, None, UnusedChannel())

    assert refused.value.code == NOT_PERMITTED
