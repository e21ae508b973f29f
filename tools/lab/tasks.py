"""A lab cluster's tasks as their engines see them, and ways to act as a task.

Addresses and PIDs come from Podman, not from swarmlet, so that swarmlet's reports can be checked against them.
"""

import json
import os
import select
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from dnslib import DNSRecord

from lab import image
from lab.bridge import within
from lab.cluster import Agent, ApiFailure, Cluster, eventually, has_converged, unix_connection
from lab.hosts import NamespaceHost
from lab.programs.echo import RECORD
from swarmlet._util.syscalls import pidfd_open

PROGRAMS = Path(__file__).with_name("programs")
HOST_FOLDERS = [folder for folder in ("/usr", "/lib", "/lib64") if Path(folder).exists()]
VOLUMES = [*(f"{folder}:{folder}:ro" for folder in HOST_FOLDERS), f"{PROGRAMS}:/programs:ro"]
IDLE = ("sleep", "86400")
TASK_LABEL = "io.swarmlet.task"
ENGINE_TIMEOUT_S = 30.0
ANSWERED_WITHIN_S = 5.0
DEPLOYED_WITHIN_S = 120.0


class Container(NamedTuple):
    """One run of a task's container."""

    agent: Agent
    id: str
    task: str
    pid: int
    address: str
    started_at: float
    """The wall-clock start time."""

    def enter(self) -> list[str]:
        """Return the command prefix that gives a command this container's network, files and DNS server."""
        return ["nsenter", f"--target={self.pid}", "--net", "--mount"]

    def file(self, path: str) -> Path:
        return Path(f"/proc/{self.pid}/root{path}")

    def is_running(self) -> bool:
        return self.file("/").exists()

    def name_server(self) -> tuple[str, int]:
        arguments = self.file("/etc/resolv.conf").read_text().split()
        return arguments[arguments.index("nameserver") + 1], 53

    def socket(self, kind: int) -> socket.socket:
        """Create a socket that the kernel cannot distinguish from one of the task's own."""
        with within(f"/proc/{self.pid}/ns/net"):
            return socket.socket(socket.AF_INET, kind)

    def resolve(self, name: str) -> frozenset[str]:
        """Resolve a name to IPv4 addresses with the container's DNS server. Raises `OSError` without a response."""
        question = DNSRecord.question(name).pack()
        answer = DNSRecord.parse(self.ask(self.name_server(), question, socket.SOCK_DGRAM))
        assert not answer.header.tc, f"{name} has more addresses than a datagram holds"
        return frozenset(str(record.rdata) for record in answer.rr)

    def ask(self, at: tuple[str, int], message: bytes, kind: int, timeout_s: float = ANSWERED_WITHIN_S) -> bytes:
        """Send a message and return the first bytes of the response. Raises `OSError`."""
        with self.socket(kind) as call:
            call.settimeout(timeout_s)
            call.connect(at)
            call.sendall(message)
            return call.recv(4096)

    def received(self) -> list[str]:
        """Return the words that the container's `echo.py --record` has received."""
        return self.file(RECORD).read_text().split()

    def kill(self) -> None:
        """Send SIGKILL, bypassing the engine, and wait for the process to exit."""
        with _until_ended(pid := self.pid):
            os.kill(pid, signal.SIGKILL)

    def stop(self) -> float:
        """Kill the container through the engine, and return the wall-clock time of its exit.

        This also releases its address, which a quick restart after `kill` would keep.
        """
        with ThreadPoolExecutor(1) as thread:
            with _until_ended(self.pid):
                stopping = thread.submit(_ask_engine, self.agent, f"containers/{self.id}/stop?timeout=0", "POST")
            ended_at = time.time()
            try:
                stopping.result()
            except ApiFailure as error:
                if "refusing to clean up" not in str(error):  # its agent has started it again already
                    raise
        return ended_at

    def again(self) -> "Container | None":
        """Return the container's next run, if it has started."""
        found = _inspected(self.agent, self.id)
        return found if found is not None and found.pid != self.pid else None


def program(name: str, *arguments: object) -> list[str]:
    """Return the command for one of `lab.programs`."""
    return ["/usr/bin/python3", "-S", "-B", f"/programs/{name}.py", *map(str, arguments)]


def a_service(*command: str, **keys: Any) -> dict[str, Any]:
    """Return a Compose service that mounts the host's programs. It runs on every host unless `deploy` is given."""
    usual = {"image": image.NAME, "volumes": VOLUMES, "stop_grace_period": "0s", "deploy": {"mode": "global"}}
    return {**usual, "command": list(command), **keys}


def deploy(cluster: Cluster, stack: str, services: dict[str, Any], **keys: Any) -> None:
    """Deploy a stack and wait until every agent sees it converged."""
    cluster.deploy(stack, json.dumps({"services": services, **keys}))

    def is_converged() -> bool:
        path = f"/v1/stacks/{stack}?consistency=linearizable"
        return all(has_converged(agent.get(path)) for agent in cluster.alive())

    eventually(f"stack {stack} converges", is_converged, DEPLOYED_WITHIN_S, pause_s=0.25)


def containers(cluster: Cluster, service: str) -> list[Container]:
    """Return a service's containers that run and should run, in host order."""
    tasks = {task["id"] for task in cluster.tasks(service) if task["desired"] == "run"}
    found = (
        _inspected(agent, listed["Id"])
        for agent in cluster.agents
        for listed in _ask_engine(agent, "containers/json")
        if (listed["Labels"] or {}).get(TASK_LABEL) in tasks
    )
    return [process for process in found if process is not None]


def echo_containers(cluster: Cluster, service: str) -> list[Container]:
    """Return the containers of a service that runs `echo.py`, once they listen."""
    found = containers(cluster, service)
    eventually(f"{service} listens", lambda: all(process.file(RECORD).exists() for process in found), 60)
    return found


def service_ip_of(cluster: Cluster, service: str) -> str:
    members = cluster.alive()[0].get("/v1/networks")["items"]
    return next(member["address"] for member in members if member["service"] == service)


def _inspected(agent: Agent, container: str) -> Container | None:
    """Inspect a container. Return None unless it is running."""
    reported = _ask_engine(agent, f"containers/{container}/json")
    if not reported["State"]["Running"]:
        return None
    (network,) = reported["NetworkSettings"]["Networks"].values()
    task, started_at = reported["Config"]["Labels"][TASK_LABEL], datetime.fromisoformat(reported["State"]["StartedAt"])
    return Container(agent, container, task, reported["State"]["Pid"], network["IPAddress"], started_at.timestamp())


def _ask_engine(agent: Agent, path: str, method: str = "GET") -> Any:
    """Call the engine's API, which is many times cheaper than running `podman`."""
    assert isinstance(agent.host, NamespaceHost)
    with closing(unix_connection(agent.host.socket, ENGINE_TIMEOUT_S)) as connection:
        connection.request(method, f"/v4.0.0/libpod/{path}")
        response = connection.getresponse()
        if response.status >= 300:
            raise ApiFailure(response.status, response.read().decode())
        return json.loads(response.read() or "null")


@contextmanager
def _until_ended(pid: int) -> Iterator[None]:
    """Wait for a process to exit after the block."""
    process = pidfd_open(pid)
    try:
        yield
        ended = select.poll()
        ended.register(process, select.POLLIN)
        if not ended.poll(ENGINE_TIMEOUT_S * 1000):
            raise TimeoutError(f"process {pid} has outlived SIGKILL")
    finally:
        os.close(process)
