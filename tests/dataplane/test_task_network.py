"""Tests for the data plane's record of local tasks, and for when it starts answering their DNS queries."""

import pytest

from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet.dataplane.protocol.egress import EgressPolicy
from swarmlet.dataplane.protocol.table import RoutingTable, StateVersion
from swarmlet.dataplane.task_network import TaskNetwork
from swarmlet.model.ids import ServiceId
from tests.dataplane.network_namespace import run_in_network_namespace

WEB = ServiceEntry(ServiceId("shop.web"), "10.211.0.5", {"shop_default": ()})


def a_task_network() -> TaskNetwork:
    return TaskNetwork(
        "10.211.0.0/16",
        8423,
        lambda *_: None,
        lambda *_: None,
        RoutingTable(),
        shared=(),
        wake=lambda _service: None,
        on_firewall_installed=lambda: None,
        check_port=None,
        handshake_sockets={},
    )


async def test_partial_client_list_from_a_restarted_agent_removes_no_clients() -> None:
    names = a_task_network()
    names.update_services(StateVersion(("log", 1, ""), 1), True, (tuple(WEB),))
    names.update_local_tasks({"10.88.0.5": WEB.id})

    names.update_local_tasks({"10.88.0.6": WEB.id}, False)
    assert names.handover_state[1] == ({"10.88.0.5": WEB.id, "10.88.0.6": WEB.id}, True, "", ())

    names.update_local_tasks({"10.88.0.6": WEB.id}, True, "10.210.7.0/24")
    assert names.handover_state[1] == ({"10.88.0.6": WEB.id}, True, "10.210.7.0/24", ())


async def test_address_is_a_one_off_commands_until_another_task_has_it() -> None:
    names = a_task_network()
    names.update_services(StateVersion(("log", 1, ""), 1), True, (tuple(WEB),))
    names.update_local_tasks({"10.88.0.5": WEB.id}, True, "", ["10.88.0.5"])

    names.update_local_tasks({"10.88.0.6": WEB.id}, False)
    assert names.handover_state[1][-1] == ("10.88.0.5",)

    names.update_local_tasks({"10.88.0.5": WEB.id}, False)
    assert names.handover_state[1][-1] == ()


async def test_an_agent_that_has_just_started_does_not_replace_the_egress_policy() -> None:
    names = a_task_network()
    names.update_services(StateVersion(("log", 1, ""), 1), True, (tuple(WEB),))
    assert names.handover_state[3:] == (), "a successor would enforce an empty policy, and close published ports"
    policy = EgressPolicy(nodes=("192.0.2.1",))
    names.update_egress_policy(policy, True)

    names.update_egress_policy(EgressPolicy(), False)

    assert names.handover_state[3] == (policy, True)


ASKS_AT_ONCE = """
import socket, time
names = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
names.connect(("10.211.0.1", 53))
names.send(bytes((0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0)) + b"\\5tasks\\2db\\0\\0\\1\\0\\1")
print("asked", flush=True)
address = socket.inet_ntoa(names.recv(512)[-4:])
began = time.monotonic()
socket.create_connection((address, 80), 9).close()
print(address, time.monotonic() - began)
"""
HOST = """
import asyncio, subprocess, sys
from lab.bridge import inside, join
from lab.cluster import eventually
from swarmlet.model.ids import Address, NodeId, ServiceId, TaskId
from swarmlet.dataplane.task_network import TaskNetwork
from swarmlet.dataplane.protocol.table import ANY_PORT, PublishedAddress, Route, RoutedEndpoint
from swarmlet.dataplane.protocol.table import StateVersion, RoutingTable, RoutingUpdate

DB, AT, STAMP = ServiceId("shop.db"), "10.210.7.3", StateVersion(("log", 1, ""), 1)

async def main(client):
    table = RoutingTable()
    task = RoutedEndpoint(NodeId("a"), TaskId("t"), ANY_PORT, Address(AT, ANY_PORT), own_address=AT, slot=1)
    table.apply_update(RoutingUpdate(STAMP, True, True, {PublishedAddress("10.211.0.5", ANY_PORT): Route(DB, (task,))}))
    names = TaskNetwork(
        "10.211.0.0/16", 8423, lambda *_: None, lambda *_: None, table, containers="10.210.0.0/16", shared=(),
        wake=lambda _service: None, on_firewall_installed=lambda: None, check_port=None, handshake_sockets={},
    )
    names.update_services(STAMP, True, [(DB, "10.211.0.5", {"shop": ()}), ("shop.web", "10.211.0.6", {"shop": ()})])
    names.update_local_tasks({AT: DB}, True, "10.210.7.0/24")
    await names.open(None)
    asks = await asyncio.create_subprocess_exec(*inside(2), sys.executable, "-c", client, stdout=subprocess.PIPE)
    assert await asks.stdout.readline() == b"asked\\n"
    names.update_local_tasks({AT: DB, "10.210.7.2": "shop.web"}, True, "10.210.7.0/24")
    print((await asks.communicate())[0].decode())
    await names.close()

join("10.210.7", 24, (2, 3))
server = subprocess.Popen([*inside(3), "busybox", "httpd", "-f", "-p", "80"])
try:
    call = [*inside(3), "busybox", "nc", "-w", "1", "127.0.0.1", "80"]
    eventually("it listens", lambda: not subprocess.run(call, input=b"", capture_output=True).returncode)
    asyncio.run(main(CLIENT))
finally:
    server.kill()
"""


@pytest.mark.root
def test_resolved_task_address_is_reachable_immediately() -> None:
    """A packet dropped by the kernel would be retransmitted only after one second."""
    address, took_s = run_in_network_namespace(f"CLIENT = {ASKS_AT_ONCE!r}\n{HOST}").split()
    assert address == "10.210.7.3"
    assert float(took_s) < 0.9


BARRIER = """
import asyncio, subprocess
from swarmlet.dataplane.task_network import TaskNetwork
from swarmlet.dataplane.protocol.table import StateVersion, RoutingTable

async def main():
    names = TaskNetwork(
        "10.211.0.0/16", 8423, lambda *_: None, lambda *_: None, RoutingTable(), containers="10.210.0.0/16", shared=(),
        wake=lambda _service: None, on_firewall_installed=lambda: None, check_port=None, handshake_sockets={},
    )
    names.update_services(StateVersion(("log", 1, ""), 1), True, [("shop.web", "10.211.0.5", {"shop": ()})])
    names.update_local_tasks({}, True, "10.210.7.0/24")
    opening = asyncio.create_task(names.open(None))
    await asyncio.sleep(0)  # a pass without the task is in progress
    applied = asyncio.Event()

    def report(address):
        rules = subprocess.run(["nft", "list", "ruleset"], capture_output=True, text=True).stdout
        print(names.service_of_task_ip(address).id, address in rules)
        applied.set()

    names.update_local_tasks({"10.210.7.2": "shop.web"}, True, "10.210.7.0/24")
    names.call_when_applied(lambda: report("10.210.7.2"))
    await opening
    await asyncio.wait_for(applied.wait(), 30)

    applied.clear()
    names.update_local_tasks({"10.210.7.3": "shop.web"}, True, "10.210.7.0/24")
    for _ in range(3):
        await asyncio.sleep(0)  # the pass with this task begins
    names.call_when_applied(lambda: report("10.210.7.3"))
    await asyncio.wait_for(applied.wait(), 30)
    await names.close()

asyncio.run(main())
"""


@pytest.mark.root
def test_barrier_is_passed_once_dns_and_the_firewall_know_the_task() -> None:
    assert run_in_network_namespace(BARRIER) == "shop.web True\n" * 2


SUCCEEDS = """
import asyncio
from swarmlet.dataplane.task_network import TaskNetwork
from swarmlet.dataplane.protocol.table import StateVersion, RoutingTable

async def main():
    names = TaskNetwork(
        "10.211.0.0/16", 8423, lambda *_: None, lambda *_: None, RoutingTable(), shared=(),
        wake=lambda _service: None, on_firewall_installed=lambda: None, check_port=None, handshake_sockets={},
    )
    names.update_services(StateVersion(("log", 1, ""), 1), False, [("shop.web", "10.211.0.5", {"shop": ()})])
    names.update_local_tasks({"10.210.7.2": "shop.web"}, True, "10.210.7.0/24")
    opening = asyncio.create_task(names.open(None))
    await asyncio.sleep(0)  # its ports are open, and the kernel has yet to answer
    print(not opening.done() and names.service_of_task_ip("10.210.7.2").id)
    await opening
    await names.close()

asyncio.run(main())
"""


@pytest.mark.root
def test_successor_loads_the_handover_state_before_accepting_connections() -> None:
    """Otherwise it would reject clients that connect while the kernel rules are being checked."""
    assert run_in_network_namespace(SUCCEEDS) == "shop.web\n"
