"""Check between faults which services tasks can and cannot reach by name.

A task on each host is the client. Each also keeps one UDP flow busy for its container's lifetime. A busy flow never
expires, so only swarmlet can move it away from a task that is gone.
"""

from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from socket import SOCK_DGRAM, SOCK_STREAM, socket
from time import monotonic_ns

from lab.cluster import Cluster
from lab.tasks import Container, containers, service_ip_of
from soaking.timeline import Violation
from soaking.workload import ECHO_PORT, STACK

KINDS = SOCK_STREAM, SOCK_DGRAM
ANSWERED_WITHIN_S, REFUSED_FOR_S = 2.0, 0.05
ALLOWED, FORBIDDEN = b"allowed\n", b"forbidden\n"


class Names:
    def __init__(self) -> None:
        self._flows: dict[Container, socket] = {}

    def keep_flows_busy(self) -> None:
        for client, flow in list(self._flows.items()):
            if not client.is_running():
                self._flows.pop(client).close()
                continue
            with suppress(OSError):  # losses are allowed during faults
                flow.setblocking(False)
                flow.send(ALLOWED)
                flow.recv(100)

    def unreached(self, cluster: Cluster) -> list[str]:
        """Report unreachable services. Raises `Violation` if a task has reached another network."""
        clients, servers, hidden = (containers(cluster, f"{STACK}.{name}") for name in ("everywhere", "echo", "hidden"))
        if not len(clients) == len(servers) == len(hidden) == len(cluster.agents):
            return ["a host lacks a task that asks for names, or one that answers"]
        echo_ip, hidden_ip = (service_ip_of(cluster, f"{STACK}.{name}") for name in ("echo", "hidden"))
        found = []
        for client in clients:
            found += _unreached(client, "echo", {echo_ip})
            found += _unreached(client, "tasks.echo", {server.address for server in servers})
            found += _unreached(client, f"hidden.{STACK}.swarmlet.internal", set())
            found += self._silent_flow(client, echo_ip)
        # Positive control: isolation proves nothing if the tasks are unreachable for everyone.
        found += _unreached(hidden[0], "tasks.hidden", {agent.address for agent in hidden})
        if found:
            return found
        _check_apart(clients, hidden, hidden_ip)
        return []

    def _silent_flow(self, client: Container, host: str) -> Iterator[str]:
        if client not in self._flows:
            self._flows[client] = client.socket(SOCK_DGRAM)
            self._flows[client].connect((host, ECHO_PORT))
        flow, message = self._flows[client], b"%d" % monotonic_ns()
        try:
            flow.settimeout(ANSWERED_WITHIN_S)
            flow.send(message)
            while flow.recv(100) != message:
                continue  # a stale response from the fault period
        except OSError as error:
            yield f"the UDP flow from {flow.getsockname()} on {client.agent.name} gets no answer: {error!r}"


def _unreached(client: Container, name: str, addresses: set[str]) -> Iterator[str]:
    who, requested = f"task {client.task} on {client.agent.name}", "its name server"
    try:
        if (found := client.resolve(name)) != addresses:
            yield f"{who} is told that {name} is at {sorted(found)}, not at {sorted(addresses)}"
        for host, kind in product(addresses, KINDS):
            requested = f"{name} at {host} ({kind.name})"
            if client.ask((host, ECHO_PORT), ALLOWED, kind, ANSWERED_WITHIN_S) != ALLOWED:
                yield f"{who} gets no echo from {requested}"
    except OSError as error:
        yield f"{who} does not reach {requested}: {error!r}"


def _check_apart(clients: list[Container], hidden: list[Container], hidden_ip: str) -> None:
    """Check network isolation. Packets that arrive late are detected after the next round."""
    for client, host, kind in product(clients, (hidden_ip, *(other_agent.address for other_agent in hidden)), KINDS):
        with suppress(OSError):
            client.ask((host, ECHO_PORT), FORBIDDEN, kind, REFUSED_FOR_S)
    for agent in hidden:
        if FORBIDDEN.decode().strip() in agent.received():
            raise Violation(f"task {agent.task} on {agent.agent.name} was reached from another network")
