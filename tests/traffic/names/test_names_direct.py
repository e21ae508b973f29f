"""Connections that the kernel takes straight to tasks: which ones, and that they get there."""

import pytest
from own_network import said_in_own_network

from swarmlet.model.ids import Address, NodeId, ServiceId, TaskId
from swarmlet.traffic.names.direct import NOTHING, DirectClient, Straight, Way, straight
from swarmlet.traffic.names.directory import Directory, NamedService
from swarmlet.traffic.table import ANY_PORT, HERE, AllowedCaller, Choice, PublishedAddress, Route, RoutedEndpoint

DB, TASKS = "10.211.0.5", ("10.210.7.2", "10.210.7.3")
SERVICES = (
    NamedService(ServiceId("shop.db"), DB, {"shop_default": ()}),
    NamedService(ServiceId("shop.web"), "10.211.0.6", {"shop_default": ()}),
    NamedService(ServiceId("blog.web"), "10.211.0.7", {"blog_default": ()}),
)
CLIENTS = dict.fromkeys(TASKS, "shop.db") | {"10.210.7.4": "shop.web", "10.210.7.5": "blog.web"}
ELSEWHERE = {"10.88.0.5": "shop.db", "10.88.0.6": "shop.web"}
"""On a network whose answers may not pass the host."""


def endpoint(address: str, is_doubtful: bool = False) -> RoutedEndpoint:
    """On this node, unless there is no address."""
    at = Address(address, ANY_PORT) if address else None
    return RoutedEndpoint(NodeId("node"), TaskId(address), ANY_PORT, at, is_doubtful, address)


def route(*addresses: str) -> Route:
    return Route(ServiceId("shop.db"), tuple(map(endpoint, addresses)))


@pytest.mark.parametrize(
    ("to", "found"),
    [
        (route(*TASKS), TASKS),
        (route(TASKS[0], ""), ()),
        (route(TASKS[0], "10.88.0.5"), ()),
        (route(TASKS[0])._replace(endpoints=(endpoint(TASKS[0])._replace(header_ports=(80,)),)), ()),
        (route(TASKS[0])._replace(choice=Choice(prefers_near=True)), ()),
        (route(), ()),
        (route(*TASKS)._replace(callers=(AllowedCaller(service="shop.web"),)), ()),
        (route(*TASKS)._replace(sleeps=True), ()),
        (route(TASKS[0])._replace(endpoints=(endpoint(TASKS[0]), endpoint(TASKS[1], is_doubtful=True))), TASKS[:1]),
    ],
)
def test_a_service_is_called_straight_where_all_its_tasks_are_here(to: Route, found: tuple[str, ...]) -> None:
    routes = {HERE: route(*TASKS), PublishedAddress("", 8080): route(*TASKS), PublishedAddress(DB, ANY_PORT): to}
    directory = Directory(SERVICES, {address: ServiceId(id_) for address, id_ in (CLIENTS | ELSEWHERE).items()})
    blog, shop = 0, 1
    clients = {DirectClient(address, blog if id_ == "blog.web" else shop) for address, id_ in CLIENTS.items()}
    wanted = Straight(2, frozenset({Way(DB, found, (shop,)), *clients})) if found else NOTHING
    assert straight(routes, directory, "10.210.7.0/24") == wanted


CALLED = """
import subprocess, sys, time
from lab.bridge import inside, join
from swarmlet.model.ids import ServiceId
from swarmlet.traffic.names.direct import DirectClient, Straight, Way
from swarmlet.traffic.names.directory import NamedService
from swarmlet.traffic.names.host_rules import HostRules, DesiredRules

SERVER = '''
import socket, sys
with socket.create_server(("", int(sys.argv[2]))) as server:
    print("listens", flush=True)
    while True:
        client, (host, _) = server.accept()
        client.sendall(f"{sys.argv[1]} called by {host}".encode())
        client.close()
'''
CALL = '''
import socket, sys
for _ in range(int(sys.argv[2])):
    try:
        with socket.create_connection((sys.argv[1], 80), timeout=5) as client:
            print(client.recv(100).decode())
    except ConnectionRefusedError:
        print("refused")
'''
WEB, DB, HIDDEN = "10.211.0.2", "10.211.0.3", "10.211.0.4"

def of(service, address, network):
    return NamedService(ServiceId(service), address, {network: ()})

def call(client, address, times=1):
    words = [*inside(client), sys.executable, "-c", CALL, address, str(times)]
    said = subprocess.run(words, capture_output=True, text=True, check=True, timeout=60).stdout
    return set(said.splitlines())

join("10.210.7", 24, range(2, 7))
web, db, hidden = of("shop.web", WEB, "front"), of("shop.db", DB, "front"), of("shop.hidden", HIDDEN, "back")
tasks = {"10.210.7.2": web, "10.210.7.3": db, "10.210.7.4": db, "10.210.7.5": hidden}
FRONT, BACK = 0, 1
clients = {DirectClient(f"10.210.7.{number}", BACK if number == 5 else FRONT) for number in (2, 3, 4, 5)}
hidden_way = Way(HIDDEN, ("10.210.7.5",), (BACK,))
straight = Straight(2, frozenset({Way(DB, ("10.210.7.3", "10.210.7.4"), (FRONT,)), hidden_way, *clients}))
rules = HostRules("10.211.0.0/16", "10.210.0.0/16", 8423)
wanted = DesiredRules(True, 0, "10.210.7.0/24", tasks, {}, straight)
named = [(inside(number), f"c{number}") for number in (3, 4, 5)]
servers = [subprocess.Popen([*words, sys.executable, "-c", SERVER, name, "80"], stdout=-1) for words, name in named]
servers.append(subprocess.Popen([sys.executable, "-c", SERVER, "the process", "8423"], stdout=-1))
try:
    assert all(server.stdout.readline() for server in servers)
    until = time.monotonic() + 20
    while any(call(number, "127.0.0.1") == {"refused"} for number in (3, 4, 5)) or call(6, "10.210.7.1") != {"refused"}:
        assert time.monotonic() < until
    both = {"c3 called by 10.210.7.1", "c4 called by 10.210.7.1"}
    rules.hold(wanted)
    assert not rules.problems, rules.problems
    assert call(2, DB, 50) == both
    assert call(2, HIDDEN) == {"the process called by 10.210.7.2"}, "they share no network"
    assert call(3, DB) == {"the process called by 10.210.7.3"}, "it might get to itself"
    assert call(6, DB) == {"the process called by 10.210.7.6"}, "nobody knows it yet"
    assert call(2, WEB) == {"the process called by 10.210.7.2"}, "nobody serves"

    rules.hold(wanted._replace(straight=Straight(2, frozenset({Way(DB, ("10.210.7.4",), (FRONT,)), *clients}))))
    assert call(2, DB, 20) == {"c4 called by 10.210.7.1"}
    subprocess.run(["nft", "flush", "map", "ip", "swarmlet_8423_direct", "services0"], check=True)
    rules.hold(wanted)
    rules.hold(wanted)
    assert call(2, DB, 50) == both
    rules.hold(wanted._replace(straight=Straight()))
    assert call(2, DB) == {"the process called by 10.210.7.2"}
finally:
    for server in servers:
        server.kill()
print("there")
"""


def test_the_kernel_takes_tasks_to_each_other_and_leaves_the_rest_to_the_process() -> None:
    assert said_in_own_network(CALLED) == "there\n"
