"""Tests that local tasks see their client's source address, using real bridges in a private network namespace."""

import select
import socket
from pathlib import Path

import pytest

from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.cluster.transport.sockets import reject_connection
from swarmlet.dataplane.proxy.local_connector import attach_socket
from swarmlet.dataplane.proxy.pipe import Pipe
from tests.dataplane.network_namespace import run_in_network_namespace
from tests.network.network_builders import DEADLINE_S, until

SERVE = """
import socket, threading
at = socket.create_server(("", 80))
datagrams = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
datagrams.bind(("", 80))
def answer():
    while True:
        client = datagrams.recvfrom(9)[1]
        datagrams.sendto(client[0].encode(), client)
threading.Thread(target=answer, daemon=True).start()
print("ready", flush=True)
while True:
    client, source = at.accept()
    client.sendall(source[0].encode())
    client.close()
"""
ASK = """
import socket, sys
at = socket.socket(socket.AF_INET, socket.SOCK_DGRAM if sys.argv[1] == "udp" else socket.SOCK_STREAM)
at.settimeout(5)
at.connect((sys.argv[2], 8080))
if sys.argv[1] == "udp":
    at.send(b"?")
print(at.recv(99).decode())
"""
HOST = """
import asyncio, socket, subprocess, sys
import uvloop
from swarmlet._util.connection_budget import DescriptorQuota
from swarmlet._util.memory_budget import MemoryBudget
from swarmlet.model.ids import Address, NodeId, ServiceId, TaskId
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.service_ips.host_rules import NftablesReconciler, DesiredRules
from swarmlet.dataplane.proxy.proxy import Proxy
from tests.dataplane.proxy_hooks import STANDALONE_HOOKS
from swarmlet.dataplane.protocol.table import UDP, PublishedAddress, Route, RoutedEndpoint

CONTAINERS, SUBNET = "10.210.0.0/16", "10.210.7.0/24"

def run(*words):
    subprocess.run(words, check=True)

def join(name, bridge, address, gateway):
    run("ip", "netns", "add", name)
    run("ip", "link", "add", name, "master", bridge, "type", "veth", "peer", "name", "eth0", "netns", name)
    run("ip", "link", "set", name, "up")
    run("ip", "-n", name, "address", "add", address, "dev", "eth0")
    run("ip", "-n", name, "link", "set", "eth0", "up")
    run("ip", "-n", name, "route", "add", "default", "via", gateway)

run("mount", "-t", "tmpfs", "tmpfs", "/run/netns")
run("ip", "link", "set", "lo", "up")
run("sysctl", "-qw", "net.ipv4.ip_forward=1")
for bridge, address in (("tasks", "10.210.7.1/24"), ("outside", "198.51.100.1/24")):
    run("ip", "link", "add", bridge, "type", "bridge")
    run("ip", "address", "add", address, "dev", bridge)
    run("ip", "link", "set", bridge, "up")
join("web", "tasks", "10.210.7.2/24", "10.210.7.1")
join("friend", "tasks", "10.210.7.3/24", "10.210.7.1")
join("client", "outside", "198.51.100.9/24", "198.51.100.1")

async def asked(protocol, at, *where):
    words = [*where, sys.executable, "-c", ASK, protocol, at]
    done = await asyncio.create_subprocess_exec(*words, stdout=subprocess.PIPE)
    return (await done.communicate())[0].decode().strip()

async def seen_through(proxy):
    return {
        protocol: [
            await asked(protocol, "198.51.100.1", "ip", "netns", "exec", "client"),
            await asked(protocol, "10.210.7.1", "ip", "netns", "exec", "friend"),
            await asked(protocol, "127.0.0.1"),
        ]
        for protocol in ("tcp", "udp")
    }

async def reaches_out(name):
    words = ["ip", "netns", "exec", name, "busybox", "ping", "-c", "1", "-W", "1", "198.51.100.9"]
    ping = await asyncio.create_subprocess_exec(*words, stdout=subprocess.DEVNULL)
    return await ping.wait() == 0

async def look():
    quota = DescriptorQuota("published ports", 1_000)
    proxy = Proxy(NodeId("a" * 16), "0.0.0.0", None, quota, hooks=STANDALONE_HOOKS, memory=MemoryBudget())
    endpoint = RoutedEndpoint(NodeId("a" * 16), TaskId("t"), 80, Address("10.210.7.2", 80))
    route = Route(ServiceId("shop.web"), (endpoint,))
    proxy.update({PublishedAddress("", 8080): route, PublishedAddress("", 8080, UDP): route})
    before = await seen_through(proxy)
    assert await reaches_out("web")
    rules = NftablesReconciler("10.211.0.0/16", CONTAINERS, 8423)
    friend = ServiceEntry(ServiceId("shop.friend"), "", {"shop_default": ()})
    shut_in = friend._replace(id=ServiceId("shop.web"), isolated=True)
    rules.reconcile(DesiredRules(True, 8424, SUBNET, {"10.210.7.2": shut_in, "10.210.7.3": friend}, {}))
    assert await reaches_out("friend") and not await reaches_out("web")
    rules.reconcile(DesiredRules(True, 8424, SUBNET, {}, {}))
    assert not rules.problems, rules.problems
    proxy.tasks.here.tick(SUBNET, CONTAINERS)
    proxy.update({})
    proxy.update({PublishedAddress("", 8080): route, PublishedAddress("", 8080, UDP): route})
    after = await seen_through(proxy)
    # That nobody listens is said to the client's address, and has to come here all the same.
    with proxy.tasks.here.open_udp_socket(Address("10.210.7.2", 81), "10.210.8.2") as far:
        far.settimeout(5)
        far.send(b"?")
        try:
            far.recv(9)
        except ConnectionRefusedError:
            assert far.getsockopt(socket.SOL_IP, socket.IP_TRANSPARENT)
    # As a firewall that takes them for forged; and long after the last answer.
    proxy.tasks.here._answered_at = float("-inf")
    run("sysctl", "-qw", "net.ipv4.conf.all.src_valid_mark=1")
    lost = [await asked("tcp", "198.51.100.1", "ip", "netns", "exec", "client") for _ in range(3)]
    proxy.tasks.here.tick(SUBNET, CONTAINERS)
    lost.append(await asked("udp", "198.51.100.1", "ip", "netns", "exec", "client"))
    rules.reconcile(DesiredRules(True, 8424, SUBNET, {}, {}))
    assert "src_valid_mark" in str(rules.problems)
    assert lost == ["10.210.7.1"] * 4, lost
    await proxy.close()
    return before, after

server = subprocess.Popen(["ip", "netns", "exec", "web", sys.executable, "-c", SERVE], stdout=subprocess.PIPE)
try:
    server.stdout.readline()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        before, after = runner.run(look())
finally:
    server.kill()
NODE = "10.210.7.1"
assert before == {"tcp": [NODE] * 3, "udp": [NODE] * 3}, before
assert after == {"tcp": ["198.51.100.9", "10.210.7.3", NODE], "udp": ["198.51.100.9", "10.210.7.3", NODE]}, after
print("seen")
"""


@pytest.mark.root
def test_task_sees_the_client_address_even_from_the_same_bridge() -> None:
    Path("/run/netns").mkdir(exist_ok=True)
    program = f"SERVE, ASK = {SERVE!r}, {ASK!r}\n{HOST}"
    output = run_in_network_namespace(program)
    assert output.count("client_ip_not_preserved") == 1 and output.endswith("seen\n")


async def test_a_socket_that_is_reset_before_its_greeting_is_closed_only_once() -> None:
    lost: list[Pipe] = []
    with socket.create_server(("127.0.0.1", 0)) as task:
        connected = socket.create_connection(task.getsockname())
        reject_connection(task.accept()[0])
    reset = select.poll()
    reset.register(connected, select.POLLERR)
    assert reset.poll(1000 * DEADLINE_S)

    await attach_socket(connected, Pipe(lost.append, MemoryBudget(), proxy_header=b"PROXY"))

    await until(lambda: bool(lost))
    assert connected.detach() == -1
