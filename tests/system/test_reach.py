"""A reachability matrix: tasks of several stacks and networks on three hosts, and the hosts, call every endpoint.

`may_answer` follows docs/guides/service-discovery.md and docs/guides/ports.md. The tasks stay the same between rounds,
while their networks and allowed callers change.
"""

import json
import os
import random
import ssl
import subprocess
import sys
import time
from collections.abc import Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import pytest

from lab.cluster import Agent, Cluster, eventually
from lab.hosts import NamespaceHost
from lab.workspace import run
from tests.system.test_names import WITH_PYTHON

pytestmark = pytest.mark.full

ROUNDS = 3
STACKS, PORTS, PROTOCOLS = ("one", "two"), (80, 443), ("tcp", "udp")
PLACES = {"a": "", "b": "", "c": "node1", "d": "node2", "e": "node3"}
"""The node of each service in a stack. Services without one run on all hosts."""
PUBLISHED, OWN_PROGRAM, AGENTS_PORTS = {"a": 9100, "d": 9101}, 7000, (8421, 8422, 8423, 8424)
ANSWERED_BY_TLS, AN_AGENT = (8421, 8422), "an agent"
NETWORKS: dict[str, dict[str, Any]] = {
    "front": {},
    "back": {},
    "common": {"name": "matrix-common"},
    "vault": {"internal": True},
    "cellar": {"name": "matrix-cellar", "internal": True},
}
AT_ONCE, SETTLES_WITHIN_S = 6, 60.0

SERVE = """
import os, socketserver, sys, threading
class Answer(socketserver.BaseRequestHandler):
    def handle(self):
        print(self.client_address[0], flush=True)
        name = os.environ["SWARMLET_SERVICE"].encode()
        if isinstance(self.request, tuple):
            self.request[1].sendto(name, self.client_address)
        else:
            self.request.recv(999)
            self.request.sendall(name)
class Streams(socketserver.ThreadingTCPServer):
    allow_reuse_address, request_queue_size = True, 500
for port in sys.argv[1:]:
    for kind in (Streams, socketserver.UDPServer):
        threading.Thread(target=kind((os.environ.get("AT", ""), int(port)), Answer).serve_forever).start()
"""
CALL = """
import json, select, socket, sys
question, calls = json.load(sys.stdin)
poll, said, under_way = select.poll(), [""] * len(calls), {}
for number, (protocol, host, port) in enumerate(calls):
    at = socket.socket(socket.AF_INET, socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM)
    at.setblocking(False)
    at.connect_ex((host, port))
    under_way[at.fileno()] = at, number
    poll.register(at, select.POLLOUT)
while under_way and (found := poll.poll(900)):
    for descriptor, event in found:
        at, number = under_way[descriptor]
        try:
            if event == select.POLLOUT:
                at.send(bytes.fromhex(question))
                poll.modify(at, select.POLLIN)
                continue
            said[number] = at.recv(99).decode("latin-1")
        except OSError:
            pass
        poll.unregister(at)
        at.close()
        del under_way[descriptor]
print(json.dumps(said))
"""


class Caller(NamedTuple):
    """An `allow_from` entry."""

    kind: str
    who: str
    ports: tuple[int, ...]


class Service(NamedTuple):
    id: str
    networks: frozenset[str]
    """The full network names."""
    is_internal: bool
    callers: tuple[Caller, ...] | None


class Client(NamedTuple):
    """A task, or a host if `service` is empty."""

    service: str
    host: str
    address: str
    enter: tuple[str, ...]
    """The command prefix that runs a program there."""


class Call(NamedTuple):
    protocol: str
    host: str
    port: int


class Places(NamedTuple):
    services: Mapping[str, Service]
    named: Mapping[str, str]
    """Service IDs by service IP."""
    tasks: Mapping[str, Client]
    """Tasks by IP address."""
    hosts: Mapping[str, Client]
    outside: str


def may_answer(client: Client, call: Call, places: Places) -> str:
    """Return the expected responder to a call, or an empty string if the call must be blocked."""
    _, host, port = call
    asks = places.services.get(client.service)
    if (task := places.tasks.get(host)) is not None or host in places.named:
        service = places.services[task.service if task else places.named[host]]
        if port not in PORTS:
            return ""
        if asks is None:
            is_allowed = task is None or task.host == client.host
        else:
            is_allowed = task == client or (
                not asks.networks.isdisjoint(service.networks) and lets_in(service, port, client.address, asks)
            )
        return service.id if is_allowed else ""
    if asks is not None and asks.is_internal:
        return ""
    if port == OWN_PROGRAM:
        return host if asks is None or host == places.outside else ""
    if host in places.hosts and call.protocol == "tcp" and port in ANSWERED_BY_TLS:
        return AN_AGENT if asks is None else ""
    for name, first in PUBLISHED.items():
        if host in places.hosts and first <= port < first + 10 * len(STACKS) and (port - first) % 10 == 0:
            service = places.services[f"{STACKS[(port - first) // 10]}.{name}"]
            is_near = host == client.host
            at = client.address if is_near else client.host
            is_allowed = (is_near and asks is None) or lets_in(service, PORTS[0], at, asks if is_near else None)
            return service.id if is_allowed else ""
    return ""


def lets_in(service: Service, port: int, address: str, asks: Service | None) -> bool:
    known = {("addresses", address)}
    if asks is not None:
        known |= {("service", asks.id), *(("network", network) for network in asks.networks)}
    return service.callers is None or any(
        (caller.kind, caller.who) in known and (not caller.ports or port in caller.ports) for caller in service.callers
    )


def written(rng: random.Random, stack: str, hosts: Collection[str]) -> tuple[str, list[Service]]:
    """Generate a Compose file and the services that it declares."""
    services, found = {}, []
    for name, place in PLACES.items():
        joined = rng.sample([*NETWORKS], rng.randrange(1, 4))
        callers = None if rng.random() < 0.6 else tuple(a_caller(rng, stack, hosts) for _ in range(rng.randrange(4)))
        deploy = {"placement": {"constraints": [f"node.hostname == {place}"]}} if place else {"mode": "global"}
        port = PUBLISHED.get(name, 0) + 10 * STACKS.index(stack)
        services[name] = {
            "image": "swarmlet-demo:latest",
            "command": ["/usr/bin/python3", "-c", SERVE, *map(str, PORTS)],
            "stop_grace_period": "0s",
            "networks": joined,
            "deploy": deploy,
            **({"ports": [f"{port}:80", f"{port}:80/udp"]} if name in PUBLISHED else {}),
            **(
                {}
                if callers is None
                else {"x-swarmlet": {"allow_from": [caller_declaration(caller, stack) for caller in callers]}}
            ),
            **WITH_PYTHON,
        }
        networks = frozenset(full_name(reply, stack) for reply in joined)
        is_internal = all(NETWORKS[reply].get("internal") for reply in joined)
        found.append(Service(f"{stack}.{name}", networks, is_internal, callers))
    return json.dumps({"services": services, "networks": NETWORKS}), found


def a_caller(rng: random.Random, stack: str, hosts: Collection[str]) -> Caller:
    ports = tuple(rng.sample(PORTS, rng.randrange(len(PORTS))))
    kind = rng.choice(("service", "network", "addresses"))
    who = {
        "service": f"{rng.choice(STACKS)}.{rng.choice([*PLACES])}",
        "network": full_name(rng.choice([*NETWORKS]), stack),
        "addresses": rng.choice([*hosts]),
    }
    return Caller(kind, who[kind], ports)


def caller_declaration(caller: Caller, stack: str) -> dict[str, Any]:
    names = {full_name(network, stack): network for network in NETWORKS}
    ports = {"ports": list(caller.ports)} if caller.ports else {}
    return {caller.kind: names.get(caller.who, caller.who), **ports}


def full_name(network: str, stack: str) -> str:
    return str(NETWORKS[network].get("name", f"{stack}_{network}"))


def tasks_on(agent: Agent) -> Iterator[Client]:
    assert isinstance(agent.host, NamespaceHost)
    engine = agent.host.podman()
    shown = '{{.Id}} {{index .Config.Labels "io.swarmlet.service"}} {{range .NetworkSettings.Networks}}{{.IPAddress}}'
    for line in run(*engine, "inspect", "--format", shown + "{{end}}", *run(*engine, "ps", "-q").split()).splitlines():
        container, service, address = line.split()
        yield Client(service, agent.host.address, address, (*engine, "exec", "-i", container))


def question() -> str:
    """Return a TLS ClientHello: agent ports respond only to TLS, and the other servers respond to anything."""
    context, reported = ssl.create_default_context(), ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), reported, server_hostname="matrix").do_handshake()
    return reported.read().hex()


def answered(client: Client, calls: Collection[Call]) -> list[str]:
    arguments = [*client.enter, "/usr/bin/python3", "-c", CALL]
    done = subprocess.run(
        arguments, input=json.dumps([question(), [*calls]]), check=True, capture_output=True, text=True
    )
    return [AN_AGENT if item[:1] in ("\x15", "\x16") else item for item in json.loads(done.stdout)]


def disagreeing(client: Client, calls: Collection[Call], places: Places) -> dict[Call, tuple[str, str]]:
    """Return the actual and the expected responder for each call where they differ."""
    found = zip(calls, answered(client, calls), strict=True)
    both = {call: (reported, may_answer(client, call, places)) for call, reported in found}
    return {call: (reported, meant) for call, (reported, meant) in both.items() if reported != meant}


def outside(cluster: Cluster) -> str:
    """Return an address on the hosts' network that is not a cluster host."""
    return f"{cluster.addresses[0].rpartition('.')[0]}.254"


@contextmanager
def answering(cluster: Cluster) -> Iterator[dict[str, str]]:
    """Run non-task servers on each host and outside. On exit, the yielded dict has each one's clients by address."""
    heard, programs = dict[str, str](), dict[str, subprocess.Popen[str]]()
    for address, enter in {outside(cluster): [], **{host.address: host.enter() for host in cluster.hosts}}.items():
        arguments = [*enter, sys.executable, "-c", SERVE, str(OWN_PROGRAM)]
        env = {**os.environ, "SWARMLET_SERVICE": address, "AT": address}
        programs[address] = subprocess.Popen(arguments, env=env, stdout=subprocess.PIPE, text=True)
    try:
        yield heard
    finally:
        for address, program in programs.items():
            program.kill()
            heard[address] = program.communicate()[0]


def test_reachability_matches_the_documentation_within_and_between_hosts(three_hosts: Cluster) -> None:
    hosts = {host.address: Client("", host.address, host.address, (*host.enter(),)) for host in three_hosts.hosts}
    deploy(three_hosts, 0)
    tasks = {task.address: task for agent in three_hosts.agents for task in tasks_on(agent)}
    requested = 0
    with answering(three_hosts), routes_to_tasks(hosts, tasks.values()):
        for number in range(ROUNDS):
            services = deploy(three_hosts, number)
            networks = three_hosts.agents[0].get("/v1/networks")["items"]
            named = {network["address"]: network["service"] for network in networks if network["service"] in services}
            requested += assert_agreement(Places(services, named, tasks, hosts, outside(three_hosts)))
    assert requested > 10_000


def deploy(cluster: Cluster, number: int) -> dict[str, Service]:
    rng, services = random.Random(number), dict[str, Service]()
    for stack in STACKS:
        compose, found = written(rng, stack, cluster.addresses)
        cluster.deploy(stack, compose)
        services |= {result.id: result for result in found}
    for stack in STACKS:
        cluster.wait_converged(stack, 90)
    return services


@contextmanager
def routes_to_tasks(hosts: Mapping[str, Client], tasks: Collection[Client]) -> Iterator[None]:
    """Add routes to task subnets, as any machine on the hosts' network could.

    The first host gets none: its restarted agent would mistake them for the host's own use of these addresses.
    """
    ways = [
        (host.enter, f"{subnet}.0/24", via)
        for host in [*hosts.values()][1:]
        for subnet, via in {(task.address.rpartition(".")[0], task.host) for task in tasks if task.host != host.host}
    ]
    for enter, subnet, via in ways:
        run(*enter, "ip", "route", "add", subnet, "via", via)
    try:
        yield
    finally:
        for enter, subnet, _ in ways:
            run(*enter, "ip", "route", "delete", subnet)


def assert_agreement(places: Places) -> int:
    """Check that every call gets the expected responder, and return the number of calls."""
    everywhere = [
        *((host, port) for host in (*places.named, *places.tasks) for port in PORTS),
        *((host, port) for host in places.hosts for port in AGENTS_PORTS),
        *((host, port + 10 * at) for host in places.hosts for port in PUBLISHED.values() for at in range(len(STACKS))),
        *((host, OWN_PROGRAM) for host in (*places.hosts, places.outside)),
    ]
    calls = [Call(protocol, *place) for protocol in PROTOCOLS for place in everywhere]
    clients = [*places.tasks.values(), *places.hosts.values()]
    wrong: Mapping[Client, Collection[Call]] = dict.fromkeys(clients, calls)
    until = time.monotonic() + SETTLES_WITHIN_S
    while wrong:
        with ThreadPoolExecutor(AT_ONCE) as pool:
            requests = {client: pool.submit(disagreeing, client, answer, places) for client, answer in wrong.items()}
        wrong = {client: found for client, answer in requests.items() if (found := answer.result())}
        if wrong and time.monotonic() > until:
            shown = [f"{client.service or 'the host'} on {client.host}: {found}" for client, found in wrong.items()]
            pytest.fail("\n".join(["These calls got (actual, expected) responders:", *shown]))
    return len(clients) * len(calls)


def test_network_policy_blocks_even_the_first_packet_of_a_new_task(three_hosts: Cluster) -> None:
    """200 tasks call as soon as they start, before their nodes can know which tasks own those addresses."""
    server = {
        "image": "swarmlet-demo:latest",
        "command": ["/usr/bin/python3", "-c", SERVE, "80"],
        "stop_grace_period": "0s",
        "deploy": {"mode": "global"},
        **WITH_PYTHON,
    }
    networks = {"met": {"name": "first-met"}, "vault": {"name": "first-vault", "internal": True}}
    choosy = {**server, "networks": ["vault"], "x-swarmlet": {"allow_from": []}}
    servers = {"met": {**server, "networks": ["met"]}, "choosy": choosy}
    three_hosts.deploy("hears", json.dumps({"services": servers, "networks": networks}))
    three_hosts.wait_converged("hears")
    found = [task for agent in three_hosts.agents for task in tasks_on(agent) if task.service.startswith("hears.")]
    met = [task for task in found if task.service == "hears.met"]

    def start(stack: str, **services: tuple[dict[str, Any], str, list[tuple[str, int]]]) -> None:
        """Deploy services, each given as (deploy settings, network, addresses to call)."""
        written = {
            name: {
                "image": server["image"],
                "command": ["sh", "-c", "".join(f"nc -w 5 {host} {port} & " for host, port in called) + "sleep 86400"],
                "stop_grace_period": "0s",
                "networks": [network],
                "deploy": tasks,
            }
            for name, (tasks, network, called) in services.items()
        }
        three_hosts.deploy(stack, json.dumps({"services": written, "networks": networks}))
        three_hosts.wait_converged(stack, 300)

    at_tasks, others = [(task.address, 80) for task in found], [outside(three_hosts), *three_hosts.addresses]
    with answering(three_hosts) as heard:
        start(
            "strange",
            stranger=({"replicas": 100}, "default", [*((host, OWN_PROGRAM) for host in others[1:]), *at_tasks]),
            shut_in=({"replicas": 100}, "vault", [*((host, OWN_PROGRAM) for host in others), *at_tasks]),
        )
        assert [task for task in found if heard_by(task)] == []
        start("known", friend=({"mode": "global"}, "met", at_tasks))
        for task in met:
            eventually("whoever may call is heard", lambda task=task: len(heard_by(task)) == len(met))
    assert not any(heard.values()), heard


def heard_by(task: Client) -> set[str]:
    *engine, _, _, container = task.enter
    return set(run(*engine, "logs", container).split())
