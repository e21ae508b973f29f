"""Network policy on three hosts matches the documentation, whether the data plane or the kernel enforces it.

Every task calls every service IP and every task address, on each port, over TCP and UDP. A call counts as delivered if
a task recorded its payload, regardless of what the caller saw.
"""

import selectors
import time
from collections import Counter
from contextlib import ExitStack, suppress
from itertools import product
from random import Random
from socket import SOCK_DGRAM, SOCK_STREAM
from typing import NamedTuple

import pytest

from lab.cluster import Cluster, cluster, eventually
from lab.isolation import Caller, Member, is_meant
from lab.tasks import Container, a_service, deploy, echo_containers, program, service_ip_of

pytestmark = [pytest.mark.full, pytest.mark.alone]

SEED = 4
PORTS = (53, 80, 443, 3306, 5432, 6379, 8080, 8421, 8423, 65535)
NETWORKS = {"a": {}, "b": {}, "c": {}, "d": {"internal": True}}
SERVICES, EVERYWHERE = 12, 3
"""The first few have a task on each host, the others have one task."""
AT_ONCE = 50
RESEND_S = 1.0

Callers = dict[str, list[Caller]]


class Call(NamedTuple):
    source: Container
    host: str
    kind: int
    port: int
    behind: tuple[Container, ...]
    """The tasks behind the destination address."""
    is_allowed: bool

    @property
    def payload(self) -> str:
        return f"{self.source.address}>{self.host}:{self.port}/{'tcp' if self.kind == SOCK_STREAM else 'udp'}"

    @property
    def way(self) -> str:
        if self.host != self.behind[0].address:
            return "virtual IP"
        return "same host" if self.source.agent is self.behind[0].agent else "other host"


def generated(subnets: list[str]) -> tuple[list[Member], Callers]:
    """Generate services. Every second one has an `allow_from` list with all three kinds of caller."""
    rng = Random(SEED)
    services = [Member(f"s{number}", rng.sample([*NETWORKS], rng.randint(1, 2))) for number in range(SERVICES)]

    def ports() -> list[int]:
        return rng.sample(PORTS, rng.choice((0, 1, 3, 5)))

    def callers() -> list[Caller]:
        return [
            Caller(service=rng.choice(services).id, ports=ports()),
            Caller(network=rng.choice([*NETWORKS]), ports=ports()),
            Caller(addresses=f"{rng.choice(subnets)}/{rng.choice((24, 30))}", ports=ports()),
        ]

    return services, {service.id: callers() for service in services[::2]}


def deploy_all(lab: Cluster, services: list[Member], callers: Callers) -> None:
    written = {}
    for number, service in enumerate(services):
        written[service.id] = keys = a_service(*program("echo", "--record", *PORTS), networks=service.networks)
        if number >= EVERYWHERE:
            keys["deploy"] = {"placement": {"constraints": [f"node.hostname == {lab.agents[number % 3].name}"]}}
        if service.id in callers:
            named = [{key: value for key, value in one._asdict().items() if value} for one in callers[service.id]]
            keys["x-swarmlet"] = {"allow_from": named}
    deploy(lab, "matrix", written, networks=NETWORKS)


def all_calls(lab: Cluster, services: list[Member], callers: Callers) -> list[Call]:
    tasks = {service.id: tuple(echo_containers(lab, f"matrix.{service.id}")) for service in services}
    sources = [(service, task) for service in services for task in tasks[service.id]]
    places = [(service, service_ip_of(lab, f"matrix.{service.id}"), tasks[service.id]) for service in services]
    places += [(source, task.address, (task,)) for source, task in sources]
    calls = []
    for (client, source), (service, host, behind), port in product(sources, places, PORTS):
        meant = host == source.address or is_meant(client, source.address, service, callers.get(service.id), port)
        calls += [Call(source, host, kind, port, behind, meant) for kind in (SOCK_STREAM, SOCK_DGRAM)]
    Random(SEED).shuffle(calls)
    return calls


def make(calls: list[Call], within_s: float) -> None:
    """Make the calls and fail if an allowed one gets no reply.

    Forbidden calls start first and stay open as long as any allowed call.
    """
    for first in range(0, len(calls), AT_ONCE):
        with ExitStack() as opened:
            waiting = opened.enter_context(selectors.DefaultSelector())
            for call in sorted(calls[first : first + AT_ONCE], key=lambda call: call.is_allowed):
                calling = opened.enter_context(call.source.socket(call.kind))
                calling.setblocking(False)
                calling.connect_ex((call.host, call.port))
                waiting.register(calling, selectors.EVENT_WRITE, call)
            exchange(waiting, time.monotonic() + within_s)


def exchange(waiting: selectors.BaseSelector, deadline: float) -> None:
    """Send the payloads and await replies. Datagrams are resent, as a busy host may drop them; connections are not."""
    while True:
        ready = waiting.select(RESEND_S)
        for key, _ in ready:
            waiting.unregister(key.fileobj)
            with suppress(OSError):  # it is refused
                if key.events == selectors.EVENT_WRITE:
                    key.fileobj.send(f"{key.data.payload}\n".encode())
                    waiting.register(key.fileobj, selectors.EVENT_READ, key.data)
                    continue
                if key.fileobj.recv(100):
                    continue
            if key.data.is_allowed:
                raise ConnectionError(f"refused: {key.data.payload}")
        left = list(waiting.get_map().values())
        if not (unanswered := [key.data.payload for key in left if key.data.is_allowed]):
            return
        if time.monotonic() > deadline:
            raise TimeoutError(f"not answered: {unanswered}")
        for key in left:
            if not ready and key.data.kind == SOCK_DGRAM:
                waiting.modify(key.fileobj, selectors.EVENT_WRITE, key.data)


def subnets_of(lab: Cluster) -> list[str]:
    found = sorted(item["key"] for item in lab.agents[0].get("/v1/objects/subnets")["items"])
    return found if len(found) == len(lab.agents) else []


def test_ten_thousand_calls_are_allowed_or_denied_as_documented() -> None:
    with cluster(3, "podman") as lab:
        lab.start()
        services, callers = generated(eventually("each node has a subnet", lambda: subnets_of(lab), 30))
        deploy_all(lab, services, callers)
        calls = all_calls(lab, services, callers)

        make(calls, within_s=30.0)

        arrived = {(argument, task) for task in {call.source for call in calls} for argument in task.received()}
    passed, by_payload = {argument for argument, _ in arrived}, {call.payload: call for call in calls}
    assert [call.payload for call in calls if call.is_allowed != (call.payload in passed)] == []
    assert [argument for argument, task in arrived if task not in by_payload[argument].behind] == [], "they went astray"
    cases = Counter((call.way, call.is_allowed) for call in calls)
    assert len(by_payload) >= 10_000
    assert len(cases) == 6 and min(cases.values()) > 500, "each way is tried with both verdicts"
