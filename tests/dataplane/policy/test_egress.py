"""Tests that the kernel enforces the egress policy for connections from tasks to node ports."""

import json

import pytest

from swarmlet.dataplane.protocol.egress import ANY_NODE, OWN_NODE, AllowedNodePort, EgressPolicy, ServiceEgress
from swarmlet.dataplane.protocol.table import ANY_PORT, TCP, UDP
from swarmlet.model.ids import Address, ServiceId
from tests.dataplane.network_namespace import run_in_network_namespace
from tests.dataplane.policy.egress_model import is_port_open

pytestmark = pytest.mark.root

GATEWAY, OWN, OTHER, OUTSIDE = "10.210.7.1", "192.0.2.1", "192.0.2.2", "192.0.2.9"
METADATA = "169.254.169.254"
HOSTS, PORTS = (GATEWAY, OWN, OTHER, OUTSIDE, METADATA), (22, 2375, 2376, 8080, 8081, 8420, 9100)
TASKS = {2: "a.plain", 3: "a.gateway", 4: "a.scraper", 5: "a.neighbour"}
UNKNOWN = 6
POLICY = EgressPolicy(
    nodes=(OWN, OTHER),
    agent_ports=(8420,),
    public=(
        AllowedNodePort(ANY_NODE, 8080, protocol=TCP),
        AllowedNodePort(OTHER, 8081, protocol=UDP),
        AllowedNodePort(ANY_NODE, 2375),
        AllowedNodePort(ANY_NODE, 2376),
    ),
    taken=(AllowedNodePort(OWN_NODE, 2375), AllowedNodePort(OTHER, 2376)),
    services={
        ServiceId("a.gateway"): ServiceEgress(
            (AllowedNodePort(OWN_NODE, ANY_PORT), AllowedNodePort(METADATA, ANY_PORT))
        ),
        ServiceId("a.scraper"): ServiceEgress((AllowedNodePort(ANY_NODE, 8420), AllowedNodePort(OTHER, 9100))),
        ServiceId("a.neighbour"): ServiceEgress((AllowedNodePort(OTHER, ANY_PORT),), {"172.20.0.2": "10.211.0.9"}),
    },
)
PROGRAM = """
import json, socket, threading
from pathlib import Path
from lab.bridge import join, within
from lab.workspace import run
from swarmlet.dataplane.protocol.egress import EgressPolicy
from swarmlet.dataplane.policy.egress import render_egress_rules
from swarmlet.dataplane.protocol.directory import ServiceEntry
from swarmlet._util.nftables import Nftables

def echo(at):
    while True:
        at.sendto(*at.recvfrom(9))

def call(number, protocol, host, port, timeout_s):
    with within(f"/run/netns/c{number}"):
        at = socket.socket(type=socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM)
    at.settimeout(timeout_s)
    try:
        at.connect((host, port))
        if protocol == "udp":
            at.send(b"?")
            at.recv(9)
    except ConnectionRefusedError:
        return "refused"
    except TimeoutError:
        return "dropped"
    return "answered"

policy, tasks, hosts, ports, calls = json.loads(GIVEN)
join("10.210.7", 24, range(2, 7))
Path("/proc/sys/net/ipv4/icmp_ratemask").write_text("0")
for line in (
    "netns add lan", "link add lan type veth peer name eth0 netns lan", f"address add {hosts[1]}/24 dev lan",
    "link set lan up", *(f"-n lan address add {host}/24 dev eth0" for host in hosts[2:]), "-n lan link set eth0 up",
    f"-n lan route add default via {hosts[1]}", f"route add {hosts[4]} dev lan",
):
    run("ip", *line.split())
listeners = []
for host in hosts:
    for port in ports:
        with within("/run/netns/lan" if host in hosts[2:] else "/proc/self/ns/net"):
            listeners.append(socket.create_server((host, port)))
            datagrams = socket.socket(type=socket.SOCK_DGRAM)
        datagrams.bind((host, port))
        threading.Thread(target=echo, args=(datagrams,), daemon=True).start()
known = {f"10.210.7.{number}": ServiceEntry(id_, "", {}) for number, id_ in tasks.items()}
rules = render_egress_rules(EgressPolicy.unpack(policy), "10.210.7.0/24", known, 8423, 8424)
Nftables().run(f"table ip egress {{\\n{rules}\\n}}")
print(json.dumps([call(*each) for each in calls]))
"""


def expected(number: int, protocol: str, host: str, port: int) -> str:
    service, is_own = ServiceId(TASKS.get(number, "")), host in (GATEWAY, OWN)
    if host == OUTSIDE or is_port_open(POLICY, service, Address(host, port), protocol, is_own_node=is_own):
        return "answered"
    return "dropped" if number == UNKNOWN else "refused"


def test_kernel_matches_the_policy_and_drops_traffic_of_unknown_containers() -> None:
    places = [(protocol, host, port) for protocol in (TCP, UDP) for host in HOSTS for port in PORTS]
    meant = {(number, *place): expected(number, *place) for number in (*TASKS, UNKNOWN) for place in places}
    calls = [(*call, 0.02 if outcome == "dropped" else 10) for call, outcome in meant.items()]

    output = run_in_network_namespace(f"GIVEN = {json.dumps([POLICY, TASKS, HOSTS, PORTS, calls])!r}\n{PROGRAM}")

    assert dict(zip(meant, json.loads(output), strict=True)) == meant
    closed = (METADATA, 8080), (GATEWAY, 2375), (OTHER, 2376)
    assert [meant[2, TCP, *place] for place in closed] == ["refused"] * 3
    assert meant[3, TCP, METADATA, 8080] == meant[2, TCP, OTHER, 2375] == "answered"
