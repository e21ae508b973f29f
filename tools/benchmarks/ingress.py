"""Compare the ingress with Caddy over HTTPS and HTTP/2: `scripts/bench ingress`.

This program configures a real data plane as an agent would. nginx is the backend, and wrk and h2load are the clients.
The proxies have one thread each and alternate within a round. CPU time per request is reported along with the rates.

Each measurement includes its TLS handshakes, which distort short ones: OpenSSL takes 4 ms for one if the host prefers
P-384.
"""

import asyncio
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.proxy import BIG_BYTES, DESCRIPTORS, NGINX, answers, main
from benchmarks.report import Row, compared_row, row
from lab.certificates import CA
from lab.cluster import eventually
from lab.workspace import Workspace
from swarmlet.dataplane.ingress.rules import Backend, Rule
from swarmlet.dataplane.launch import OUTPUT_FILE_NAME, build_command_line, build_environment, launch_process
from swarmlet.dataplane.protocol.messages import (
    SOCKET_NAME,
    ControlKind,
    DataPlaneConfig,
    StartupState,
    read_messages,
    short_socket_path,
    write_message,
)
from swarmlet.dataplane.protocol.table import (
    Route,
    RoutedEndpoint,
    RoutingUpdate,
    StateVersion,
    backend_route_key,
    trim_default_fields,
)
from swarmlet.features.ingress.certificates.internal_ca import IngressCa, create_ingress_ca
from swarmlet.model.ids import Address, NodeId, ServiceId, TaskId

HOST, SITE = "127.0.0.1", "localhost"
"""Caddy requires a server name in TLS, and wrk sends the one in its URL."""
BEHIND = Address("127.0.0.50", 9110)
NODE, SERVICE, STAMP = NodeId("here"), ServiceId("shop.web"), StateVersion(("bench", 0, ""), 1)
HTTPS_PORTS = {"swarmlet": 9121, "Caddy": 9122}
RELAY_PORT = 9211
ROUTE_PATHS = [f"/app{number}" for number in range(9)]
"""The routes besides the catch-all, which is the one that is requested."""
TICK_US = 1_000_000 / os.sysconf("SC_CLK_TCK")


class Load(NamedTuple):
    """One kind of request, with the client that sends it and the target as a multiple of Caddy's rate."""

    name: str
    client: str
    path: str
    target: float | None = None


LOADS = (
    Load("requests by HTTPS", "wrk -t1 -c32 -d{seconds}s --timeout 10s", "/", 1.3),
    Load("requests by HTTP/2", "h2load -c4 -m8 -D{seconds}", "/", 1.0),
    Load("10 MB by HTTPS", "wrk -t1 -c4 -d{seconds}s --timeout 10s", "/big", 1.0),
    Load("10 MB by HTTP/2", "h2load -c4 -m1 -D{seconds}", "/big", 1.0),
)

CADDYFILE = """{{
  admin off
  auto_https off
}}
https://{site}:{port} {{
  tls {directory}/site.pem {directory}/site.pem
  bind {host}
{routes}
  reverse_proxy {behind}
}}
"""


class Proxy:
    """One proxy under test, and its CPU usage."""

    def __init__(self, name: str, process: subprocess.Popen[bytes]) -> None:
        self.name, self._process = name, process

    def used_us(self) -> float:
        fields = Path(f"/proc/{self._process.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) * TICK_US


class Ingress(Proxy):
    """A data plane process, and the agent's end of its control connection."""

    def __init__(self, workspace: Workspace) -> None:
        name = "swarmlet"
        self._directory = workspace.path / name
        self._directory.mkdir()
        setup = DataPlaneConfig("bench", NODE, HOST, Address(HOST, RELAY_PORT), 60.0, DESCRIPTORS)
        setup = setup._replace(https_port=HTTPS_PORTS[name])
        credentials = CA.credentials(NODE)
        output = self._directory / OUTPUT_FILE_NAME
        process = launch_process(
            build_command_line(self._directory), build_environment(), StartupState(setup, credentials.pem), output
        )
        super().__init__(name, process)
        eventually("it serves its agent", (self._directory / SOCKET_NAME).exists)

    async def configure(self, pem: bytes) -> None:
        with short_socket_path(self._directory, SOCKET_NAME) as path:
            reader, self.writer = await asyncio.open_unix_connection(path)
        self._said = asyncio.create_task(self._listen(reader))
        endpoint = RoutedEndpoint(NODE, TaskId("task"), BEHIND.port, BEHIND)
        table = {backend_route_key(SERVICE, 80): Route(SERVICE, (endpoint,))}
        write_message(self.writer, ControlKind.ROUTING_UPDATE, RoutingUpdate(STAMP, True, True, table).pack())
        rules = [Rule("*", path, Backend(SERVICE, 80), plain="serve") for path in ("/", *ROUTE_PATHS)]
        write_message(self.writer, ControlKind.INGRESS, STAMP, True, [trim_default_fields(rule) for rule in rules])
        write_message(self.writer, ControlKind.HOST_CERTIFICATES, {"*": (pem, False)}, True)
        await self.writer.drain()

    async def _listen(self, reader: asyncio.StreamReader) -> None:
        async for _ in read_messages(reader):
            pass

    def close(self) -> None:
        self._process.kill()
        self._process.wait()


def measure_load(proxy: Proxy, load: Load, seconds: int) -> tuple[float, float]:
    """Return the CPU time per request in microseconds, and the requests per second."""
    argv = [*load.client.format(seconds=seconds).split(), f"https://{SITE}:{HTTPS_PORTS[proxy.name]}{load.path}"]
    before_us = proxy.used_us()
    output = subprocess.run(argv, capture_output=True, text=True, check=True, timeout=seconds + 30).stdout
    found = re.search(r"(\d+) (requests in|succeeded, 0 failed)", output)
    assert found is not None and "Non-2xx" not in output and "Socket errors" not in output, output
    answered = max(1, int(found[1]))  # a short run on a busy machine may finish no large body
    return (proxy.used_us() - before_us) / answered, answered / seconds


def compare(proxies: list[Proxy], rounds: int, seconds: int) -> Iterator[Row]:
    for load in LOADS:
        costs: dict[str, list[float]] = {proxy.name: [] for proxy in proxies}
        rates: dict[str, list[float]] = {proxy.name: [] for proxy in proxies}
        for proxy in proxies * rounds:
            used_us, rate = measure_load(proxy, load, seconds)
            costs[proxy.name].append(used_us)
            rates[proxy.name].append(rate)
            print(f"  {load.name}, {proxy.name}: {used_us:.0f} µs, {rate:.0f}/s", flush=True)
        yield compared_row(load.name, rates["swarmlet"], "/s", "Caddy", rates["Caddy"], at_least_ratio=load.target)
        yield row(f"{load.name}, CPU time", costs["swarmlet"], "µs", peer="Caddy", peer_samples=costs["Caddy"])


def start_caddy(workspace: Workspace) -> Proxy:
    routes = "\n".join(f"  reverse_proxy {path}/* {BEHIND}" for path in ROUTE_PATHS)
    (workspace.path / "Caddyfile").write_text(
        CADDYFILE.format(
            host=HOST, site=SITE, port=HTTPS_PORTS["Caddy"], directory=workspace.path, behind=BEHIND, routes=routes
        )
    )
    environment = {**os.environ, "HOME": str(workspace.path), "GOMAXPROCS": "1"}
    argv = [str(Path(sys.executable).with_name("caddy")), "run", "--adapter", "caddyfile", "--config", "Caddyfile"]
    return Proxy("Caddy", workspace.spawn(argv, workspace.path / "caddy.log", environment))


async def run(workspace: Workspace, rounds: int, seconds: int) -> list[Row]:
    pem = IngressCa(*create_ingress_ca("bench")).issue_certificate([SITE], time.time())
    (workspace.path / "site.pem").write_bytes(pem)
    (workspace.path / "big").write_bytes(bytes(BIG_BYTES))
    (workspace.path / "behind.conf").write_text(NGINX.format(directory=workspace.path, at=BEHIND))
    workspace.spawn(["nginx", "-c", str(workspace.path / "behind.conf")], workspace.path / "behind.log")
    caddy, ingress = start_caddy(workspace), Ingress(workspace)
    try:
        await ingress.configure(pem)
        for address in (BEHIND, *(Address(HOST, port) for port in HTTPS_PORTS.values())):
            await asyncio.to_thread(eventually, f"{address} answers", partial(answers, address))
        return await asyncio.to_thread(list, compare([ingress, caddy], rounds, seconds))
    finally:
        ingress.close()


if __name__ == "__main__":
    sys.exit(main("ingress", __doc__, run, rounds=3, seconds=5))
