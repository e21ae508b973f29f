"""Tests for the ingress in real data plane processes, with the test acting as the agent."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from lab.ports import a_free_port
from swarmlet.dataplane.ingress.route_metrics import RouteMetrics
from swarmlet.dataplane.launch import build_command_line, build_environment
from swarmlet.dataplane.protocol.messages import ControlKind, write_message
from swarmlet.dataplane.protocol.table import Route, RoutingUpdate, StateVersion, backend_route_key
from tests.dataplane.dataplane_host import DataPlaneHost, wait_for_message
from tests.dataplane.ingress.ingress_builders import HOST, OK, a_request, a_rule, a_server, a_service, told
from tests.dataplane.test_helpers import helped
from tests.network.network_builders import DEADLINE_S, WEB, an_endpoint, until

STAMP = StateVersion(("log", 1, ""), 1)


def modules_of(process: int) -> str:
    """Return the process's memory map, which lists its loaded shared libraries."""
    return Path(f"/proc/{process}/maps").read_text()


def tell(agent: asyncio.StreamWriter, *endpoints: object) -> None:
    routes = {backend_route_key(WEB, 80): Route(WEB, endpoints)}  # type: ignore[arg-type]
    write_message(agent, ControlKind.ROUTING_UPDATE, RoutingUpdate(STAMP, True, True, routes).pack())
    write_message(agent, ControlKind.INGRESS, STAMP, True, [told(a_rule())])


async def ask(port: int, path: str = "/") -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(a_request(path, "GET", HOST, "Connection: close"))
    answer = await reader.read(-1)
    writer.close()
    return answer


@pytest.mark.root  # the process hides its memory map from its own user
async def test_ingress_code_is_not_loaded_until_there_is_a_rule(host: DataPlaneHost) -> None:
    host.setup = host.setup._replace(http_port=a_free_port())
    process = host.start()
    async with a_service() as web, host.agent() as (agent, output):
        write_message(agent, ControlKind.INGRESS, STAMP, True, [])
        await wait_for_message(output, ControlKind.REPORT)
        assert "httptools" not in modules_of(process.pid)

        tell(agent, an_endpoint("a", web.address))

        await wait_for_message(output, ControlKind.REPORT, "'ports': 1")
        assert (await ask(host.setup.http_port)).endswith(b"ok")


async def test_metrics_are_reported_and_a_successor_serves_the_same_port(host: DataPlaneHost) -> None:
    port = a_free_port()
    host.setup = host.setup._replace(http_port=port)
    host.start()
    async with a_service(OK) as web:
        async with host.agent() as (agent, output):
            tell(agent, an_endpoint("a", web.address))
            await wait_for_message(output, ControlKind.REPORT, "'ports': 1")
            assert (await ask(port)).endswith(b"ok")
            (served,) = await wait_for_message(output, ControlKind.INGRESS_METRICS, HOST)
            assert RouteMetrics(*served[0]).by_status == (0, 1, 0, 0, 0)

            write_message(
                agent,
                ControlKind.START_SUCCESSOR,
                (*host.setup,),
                build_command_line(host.directory),
                build_environment(),
            )
            await wait_for_message(output, ControlKind.LOG, "data_plane_draining")

        assert (await ask(port)).endswith(b"ok"), "by the successor, which nobody has told anything"


async def test_access_log_omits_the_query_string(host: DataPlaneHost) -> None:
    host.setup = host.setup._replace(http_port=a_free_port(), access_log=1.0)
    host.start()
    async with a_service() as web, host.agent() as (agent, output):
        tell(agent, an_endpoint("a", web.address))
        await wait_for_message(output, ControlKind.REPORT, "'ports': 1")
        await ask(host.setup.http_port, "/cart?token=secret")

        _, _, fields = await wait_for_message(output, ControlKind.LOG, "'GET'")

    assert {name: fields[name] for name in ("path", "status", "sent_bytes", "service", "client")} == {
        "path": "/cart",
        "status": "200",
        "sent_bytes": "2",
        "service": "shop.web",
        "client": "127.0.0.1",
    }
    assert "secret" not in str(fields)


async def test_handover_closes_keep_alive_connections_after_the_current_response(host: DataPlaneHost) -> None:
    host.setup = host.setup._replace(http_port=a_free_port())
    first = host.start()
    done, requested = asyncio.Event(), list[bytes]()

    async def slow(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while True:
            requested.append(await reader.readuntil(b"\r\n\r\n"))
            await done.wait()
            writer.write(OK)

    async with a_server(slow) as web, host.agent() as (agent, output), asyncio.timeout(3 * DEADLINE_S):
        tell(agent, an_endpoint("a", web))
        await wait_for_message(output, ControlKind.REPORT, "'ports': 1")
        idle, quiet = await asyncio.open_connection("127.0.0.1", host.setup.http_port)
        reader, busy = await asyncio.open_connection("127.0.0.1", host.setup.http_port)
        busy.write(a_request())
        await until(lambda: requested)
        write_message(
            agent, ControlKind.START_SUCCESSOR, (*host.setup,), build_command_line(host.directory), build_environment()
        )
        await wait_for_message(output, ControlKind.LOG, "data_plane_draining")

        assert await idle.read(-1) == b""
        done.set()
        assert b"\r\nConnection: close\r\n" in await reader.read(-1)
        quiet.close()
        busy.close()
        await until(lambda: first.poll() is not None)


async def test_helper_processes_serve_requests_and_metrics_are_summed(host: DataPlaneHost) -> None:
    host.setup = host.setup._replace(http_port=a_free_port(), cores=2)
    host.start()
    async with a_service() as web, host.agent() as (agent, output), asyncio.timeout(3 * DEADLINE_S):
        await wait_for_message(output, ControlKind.LOG, "data_plane_worker_started")
        tell(agent, an_endpoint("a", web.address))
        await wait_for_message(output, ControlKind.REPORT, "'ports': 1")
        for _ in range(8):
            assert (await ask(host.setup.http_port)).endswith(b"ok")

        assert len(web.connections) == 2, "each process keeps one"
        counted = 0
        while counted < 8:
            (served,) = await wait_for_message(output, ControlKind.INGRESS_METRICS, HOST)
            counted = RouteMetrics(*served[0]).by_status[1]
        assert counted == 8


async def test_helper_that_lags_applies_a_rule_before_it_serves_the_rule_s_clients(host: DataPlaneHost) -> None:
    host.setup = host.setup._replace(http_port=a_free_port(), cores=2)
    host.start()
    async with a_service() as web, host.agent() as (agent, output), asyncio.timeout(3 * DEADLINE_S):
        helper = await helped(output)
        os.kill(helper, signal.SIGSTOP)
        tell(agent, an_endpoint("a", web.address))
        await wait_for_message(output, ControlKind.REPORT, "'ports': 1")
        requests = [asyncio.create_task(ask(host.setup.http_port)) for _ in range(8)]
        await until(lambda: sum(request.done() for request in requests) == 4)  # the main process's share

        os.kill(helper, signal.SIGCONT)

        assert [answer[-2:] for answer in await asyncio.gather(*requests)] == [b"ok"] * 8
        assert [(await ask(host.setup.http_port))[-2:] for _ in range(2)] == [b"ok"] * 2


async def test_each_process_reports_its_requests_to_a_canary(host: DataPlaneHost) -> None:
    host.setup = host.setup._replace(http_port=a_free_port(), cores=2)
    host.start()
    async with a_service() as web, host.agent() as (agent, output):
        await wait_for_message(output, ControlKind.LOG, "data_plane_worker_started")
        canary = an_endpoint("a", web.address)
        tell(agent, canary)

        async def poll() -> list[object]:
            write_message(agent, ControlKind.CANARY_COUNTS_REQUEST, {canary.task: 0.0})
            return [(await wait_for_message(output, ControlKind.CANARY_COUNTS))[0] for _ in range(2)]

        await poll()
        for _ in range(4):
            await ask(host.setup.http_port)

        assert await poll() == [{canary.task: (2, 0, 0)}] * 2
