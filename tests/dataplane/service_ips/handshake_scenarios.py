"""Scenarios for `test_handshakes`, on the bridge and data plane of `bridge_scenarios`."""

import asyncio
import subprocess
import tempfile
from pathlib import Path

from lab.bridge import inside
from lab.workspace import run
from swarmlet.dataplane.protocol.egress import EgressPolicy, ServiceEgress
from swarmlet.dataplane.protocol.table import ANY_PORT, Route, RoutedEndpoint
from swarmlet.model.ids import Address, ServiceId, TaskId
from tests.dataplane.bridge_scenarios import (
    DB,
    FIRST,
    NODE,
    PATIENCE_S,
    SECOND,
    STRANGER,
    TCP,
    WEB,
    SceneHost,
    ask,
    at,
    connect,
    socket_in,
    until,
)

STATIC_IP = "172.20.0.2"
POSTGRESQL = sorted(program.parent for program in Path("/usr/lib/postgresql").glob("*/bin/initdb"))


async def settle(host: SceneHost) -> None:
    """Route the service to a task that has long been ready."""
    await host.restart()
    task = RoutedEndpoint(NODE, TaskId("1"), ANY_PORT, Address(at(FIRST), ANY_PORT), own_address=at(FIRST), ready_at=1)
    host.tell(Route(ServiceId("shop.db"), (task,)))


async def is_accepted(port: int, to: str = DB, client: int = WEB) -> bool:
    """Return whether the handshake succeeds, as `nc -z` does."""
    with socket_in(client, TCP) as sock:
        try:
            await asyncio.wait_for(asyncio.get_running_loop().sock_connect(sock, (to, port)), PATIENCE_S)
        except ConnectionRefusedError:
            return False
    return True


def count_retransmitted_syns() -> int:
    names, values = (line.split() for line in run(*inside(WEB), "grep", "^TcpExt", "/proc/net/netstat").splitlines())
    return int(values[names.index("TCPSynRetrans")])


async def a_port_is_refused_until_the_moment_it_opens(host: SceneHost) -> None:
    await settle(host)
    run("sysctl", "-w", "net.ipv4.conf.all.rp_filter=1")
    egress = EgressPolicy(services={ServiceId("shop.web"): ServiceEgress((), {STATIC_IP: DB})})
    host.names.update_egress_policy(egress, True)
    await until(lambda: STATIC_IP in run("nft", "list table ip swarmlet_8423_egress", check=False))

    assert not await is_accepted(81) and not await is_accepted(81, STATIC_IP)
    assert await is_accepted(80) and await is_accepted(80, STATIC_IP)
    assert not await is_accepted(80, client=STRANGER), "another client's success opens nothing"
    assert not await is_accepted(80, "10.210.8.2"), "no task has this address"

    with socket_in(FIRST, TCP) as server:
        server.bind(("", 81))
        server.listen()
        assert await is_accepted(81)
        _, source = await asyncio.wait_for(asyncio.get_running_loop().sock_accept(server), PATIENCE_S)
        assert source[0] == at(WEB), "the program never sees the probe"

    before = count_retransmitted_syns()
    for port in range(2_000, 2_005):
        with socket_in(FIRST, TCP) as server:
            server.bind(("", port))
            server.listen()
            assert await is_accepted(port)
    assert count_retransmitted_syns() < before + 5, "a held SYN is released, not just retransmitted"


async def a_handshake_waits_for_the_next_task(host: SceneHost) -> None:
    await settle(host)
    await host.route()
    clients = [asyncio.create_task(connect(WEB)) for _ in range(20)]
    await until(lambda: host.names.notes.records_since(at(WEB), 0.0)[1])
    assert not any(client.done() for client in clients)

    await host.route(SECOND)

    assert {await ask(await client) for client in clients} == {(SECOND, WEB)}
    await host.route(scales_to_zero=True)
    assert await is_accepted(81), "the proxy wakes the service for an accepted client"


async def run_in(number: int, *arguments: str) -> tuple[int | None, str]:
    process = await asyncio.create_subprocess_exec(*inside(number), *arguments, stdout=subprocess.PIPE)
    output, _ = await process.communicate()
    return process.returncode, output.decode()


HAPROXY = f"""
defaults
  timeout connect 20s
  timeout client 20s
  timeout server 20s
listen db
  bind 127.0.0.1:90
  server dead {DB}:81 check inter 3s fall 1
  server spare {DB}:80 check backup
"""


async def real_clients_fail_over(host: SceneHost) -> None:
    await settle(host)

    assert [(await run_in(WEB, "nc", "-z", DB, port))[0] for port in ("80", "81")] == [0, 1]

    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "haproxy.cfg")
        await asyncio.to_thread(config.write_text, HAPROXY)
        haproxy = await asyncio.create_subprocess_exec(*inside(WEB), "haproxy", "-f", config, stderr=subprocess.PIPE)
        try:
            assert haproxy.stderr is not None
            await asyncio.wait_for(haproxy.stderr.readuntil(b"db/dead is DOWN"), PATIENCE_S)
            assert b"Connection refused" in await haproxy.stderr.readline()
            with socket_in(WEB, TCP) as client:
                await asyncio.get_running_loop().sock_connect(client, ("127.0.0.1", 90))
                assert await ask(client) == (FIRST, WEB)
        finally:
            haproxy.kill()
            await haproxy.wait()


async def psql_tries_the_next_host(host: SceneHost) -> None:
    await settle(host)
    programs, as_nobody = POSTGRESQL[-1], ("setpriv", "--reuid=65534")
    with tempfile.TemporaryDirectory(dir="/run") as data:
        run("chown", "65534", data)
        await run_in(FIRST, *as_nobody, f"{programs}/initdb", "-N", "-A", "trust", "-U", "postgres", data)
        await asyncio.to_thread(Path(data, "pg_hba.conf").write_text, "host all all all trust\n")
        arguments = *inside(FIRST), *as_nobody, f"{programs}/postgres", "-D", data, "-k", data, "-h", "0.0.0.0"
        server = await asyncio.create_subprocess_exec(*arguments, stderr=subprocess.PIPE)
        try:
            assert server.stderr is not None
            await asyncio.wait_for(server.stderr.readuntil(b"ready to accept"), PATIENCE_S)
            for _ in range(3):
                both = f"host={DB},{DB} port=5433,5432 user=postgres"
                assert await run_in(WEB, f"{programs}/psql", both, "-Atc", "select 1") == (0, "1\n")
        finally:
            server.terminate()
            await server.wait()
