"""`swarmlet machine reboot` on three servers with real systemd, which really shut down.

The tests play the firmware: they power a server on again after its reboot. They run in order on one cluster.
"""

import json
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import pytest

from lab import distribution, image
from lab.cluster import SWARMLET, eventually
from lab.servers import Server, ServerLab, server_lab
from swarmlet.api.relay import SYSTEM_SOCKET
from swarmlet.client import ApiClient
from swarmlet.errors import SwarmletError
from swarmlet.features.alerts.endpoints import LIST_ALERTS, AlertsQuery
from swarmlet.features.machines.endpoints import GET_REBOOT
from swarmlet.features.machines.release import Target, build_release
from swarmlet.features.nodes.endpoints import GET_STATUS

pytestmark = [pytest.mark.full, pytest.mark.alone]

DEADLINE_S = 600.0
PORT = 8080
REQUEST_PAUSE_S = 0.1
SETTINGS = "--set timeouts.election_scale=6 --set timeouts.gossip_scale=10 --set volumes.pool_size=512MiB"
"""Tolerant of a busy machine."""
LONG_BOOT_S = 45.0
"""Longer than the lease, the agent's grace period, and the time after which a voter that has left loses its vote."""
STACK = f"""
x-task: &task
  image: localhost/{image.NAME}
  pull_policy: never
  entrypoint: [sh, -c]
  stop_grace_period: 1s
services:
  web:
    <<: *task
    command: ["echo web >/tmp/index.html; exec httpd -f -p 80 -h /tmp"]
    ports: ["{PORT}:80"]
    deploy: {{replicas: 2}}
  db:  # its last write comes too late for any replica
    <<: *task
    command: ["trap 'echo last >>/data/rows; exit' TERM; sleep 9999 & wait"]
    stop_grace_period: 10s
    volumes: [data:/data]
volumes:
  data:
    x-swarmlet: {{replicas: 2, lease: 20s, max_lag: 10m}}
"""
ABSENCE_RULES = ("node-lost", "quorum", "service-degraded", "crash-loop", "volume-", "reboot-failed")


def floating_ip(lab: ServerLab) -> str:
    return lab.network.address(200)


@pytest.fixture(scope="module")
def lab() -> Iterator[ServerLab]:
    release = build_release([Target("3.11", "amd64")])

    def install(server: Server) -> None:
        # From any other PID namespace than this machine's, a reboot ends only that namespace.
        assert server.run("readlink /proc/1/ns/pid") != str(Path("/proc/self/ns/pid").readlink())
        assert server.run("systemd-detect-virt --container")  # or its shutdown would detach all loop devices
        shutil.copy(release.path, server.path("/root/release.tar"))
        server.run("cd /root; tar -xf release.tar; sh install.sh; touch /run/reboot-required", timeout_s=DEADLINE_S)
        server.load_image()

    try:
        with server_lab() as lab, ThreadPoolExecutor() as pool:
            first, *others = [lab.create(preinstalled=True) for _ in range(3)]
            list(pool.map(install, lab.servers))
            own_settings = f"{SETTINGS} --set ingress.vip={floating_ip(lab)}"
            first.run(f"swarmlet init {own_settings} --set scheduling.agent_grace=30")
            join = first.run("swarmlet cluster join-token create --role voter --uses 2")
            list(pool.map(lambda server: server.run(f"{join} {own_settings}"), others))
            eventually("all vote", lambda: len(connect(first).call(GET_STATUS).voters) == 3, DEADLINE_S, 1)
            first.path("/root/stack.yaml").write_text(STACK)
            first.run("swarmlet deploy shop -f /root/stack.yaml --timeout 280")
            eventually("the volume has its replica", lambda: not inspect_volume(first)["problems"], DEADLINE_S, 2)
            yield lab
    except distribution.CantBeHad as reason:
        pytest.skip(str(reason))


@pytest.fixture(autouse=True)
def show_journals(lab: ServerLab) -> Iterator[None]:
    yield
    for server in lab.servers:
        with suppress(OSError, AssertionError):  # it is off
            print(server.run("journalctl -n 60 -u swarmlet -u swarmlet-reboot | cut -c-240", check=False))  # noqa: T201


def connect(server: Server) -> ApiClient:
    return ApiClient(f"unix://{server.path(SYSTEM_SOCKET)}")


def inspect_volume(server: Server) -> Any:
    return json.loads(server.run("swarmlet volume inspect shop_data -o json"))


def list_alerts(server: Server) -> list[str]:
    """Return the rules of all incidents so far that the absence of a host can cause."""
    incidents = connect(server).call(LIST_ALERTS, query=AlertsQuery(all=True))
    return sorted(incident.rule for incident in incidents if incident.rule.startswith(ABSENCE_RULES))


@contextmanager
def run_on_laptop(lab: ServerLab, server: Server, arguments: str) -> Iterator["subprocess.Popen[str]"]:
    """Run the CLI through a server's SSH during the block."""
    environment = lab.environment | {"SWARMLET_ADDR": f"ssh://root@{server.address}"}
    with subprocess.Popen(
        [SWARMLET, *arguments.split()], env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT, text=True,
    ) as process:  # fmt: skip
        try:
            yield process
        finally:
            process.kill()


def wait_for_shutdown(lab: ServerLab, command: "subprocess.Popen[str]") -> Server:
    """Return the one server that shuts down next, without power."""

    def list_stopped() -> list[Server]:
        return [server for server in lab.servers if server.has_shut_down]

    eventually("a server shuts down", lambda: list_stopped() or command.poll() is not None, DEADLINE_S, 0.2)
    assert list_stopped(), command.communicate()[0]
    (server,) = list_stopped()
    server.power_off()
    return server


class Load:
    """Requests to each server and to the floating IP. Those to the server whose turn it is may fail."""

    def __init__(self, lab: ServerLab) -> None:
        self._lab = lab
        self._stop = threading.Event()
        self._turns: list[tuple[float, str]] = []
        """When the leader was asked whose turn it is, and its response."""
        self._failures: list[tuple[str, float, str]] = []
        self.success_count = 0

    @contextmanager
    def running(self) -> Iterator[None]:
        addresses = {server.name: server.address for server in self._lab.servers}
        addresses["floating"] = floating_ip(self._lab)
        with ThreadPoolExecutor(len(addresses) + 1) as pool:
            workers = [pool.submit(self._send, name, address) for name, address in addresses.items()]
            workers.append(pool.submit(self._watch))
            try:
                yield
            finally:
                self._stop.set()
            for worker in workers:
                worker.result()

    def list_failures(self) -> list[tuple[str, float, str]]:
        """Return the failed requests, except those to a server during its own turn."""
        failures = []
        for target, sent_at, error in self._failures:
            turns_before = [name for at, name in self._turns if at <= sent_at]
            turns_after = [name for at, name in self._turns if at > sent_at]
            if target not in (*turns_before[-1:], *turns_after[:1]):
                failures.append((target, sent_at, error))
        return failures

    def _send(self, target: str, address: str) -> None:
        while not self._stop.wait(REQUEST_PAUSE_S):
            sent_at = time.time()
            try:
                with closing(HTTPConnection(address, PORT, timeout=20)) as connection:
                    connection.request("GET", "/")
                    assert connection.getresponse().read() == b"web\n"
                self.success_count += 1
            except (OSError, HTTPException) as error:
                self._failures.append((target, sent_at, repr(error)))

    def _watch(self) -> None:
        while not self._stop.wait(0.5):
            for server in self._lab.servers:
                with suppress(OSError, AssertionError, SwarmletError):  # it is rebooting
                    view = connect(server).call(GET_REBOOT)
                    self._turns.append((time.time(), view.remaining[0] if view.is_active else ""))
                    break


def test_status_names_the_hosts_that_need_a_reboot(lab: ServerLab) -> None:
    first = lab.servers[0]
    needing_reboot = [server.name for server in lab.servers]
    eventually("all need it", lambda: connect(first).call(GET_STATUS).needing_reboot == needing_reboot, DEADLINE_S, 1)
    assert "reboot    needed on server1, server2, server3" in first.run("swarmlet status")


def test_rolling_reboot_fails_no_request_and_keeps_the_volume_in_place(lab: ServerLab) -> None:
    first = lab.servers[0]
    volume = inspect_volume(first)
    leader = connect(first).call(GET_STATUS).leader
    load = Load(lab)
    order = []

    with load.running():
        plan = first.run("swarmlet machine reboot --detach")
        with run_on_laptop(lab, first, "machine reboot") as command:
            for _ in lab.servers:
                server = wait_for_shutdown(lab, command)
                order.append(server.name)
                time.sleep(LONG_BOOT_S if server.name == volume["node"] else 0)
                witness = next(other for other in lab.servers if other is not server)
                assert len(connect(witness).call(GET_STATUS).voters) == 3
                server.power_on()
            output, _ = command.communicate(timeout=DEADLINE_S)

    print(plan, output, load.success_count, load.list_failures(), sep="\n")  # noqa: T201
    assert f"Reboot {volume['node']} (updated packages require it).\n  Down until it is back: shop.db.\n" in plan
    assert output.endswith(f"Rebooted and healthy: {', '.join(order)}.\n")
    assert (len(set(order)), order[-1]) == (3, leader)
    failed_targets = [target for target, _, _ in load.list_failures()]
    # A floating IP takes no connection along, so each of its moves may break the one request that is under way.
    assert set(failed_targets) <= {"floating"}
    assert len(failed_targets) <= len(order)
    assert load.success_count > 100
    after = inspect_volume(first)
    assert (after["node"], after["epoch"], after["problems"]) == (volume["node"], volume["epoch"], [])
    assert first.run("swarmlet exec shop.db cat /data/rows") == "last"
    assert list_alerts(first) == []
    assert connect(first).call(GET_STATUS).needing_reboot == []
    assert first.run("swarmlet machine reboot").startswith("No host needs a reboot")


def test_reboot_stops_when_a_host_does_not_return(lab: ServerLab) -> None:
    data_node = inspect_volume(lab.servers[0])["node"]
    (witness,) = (server for server in lab.servers if server.name == data_node)
    others = [server for server in lab.servers if server is not witness]

    arguments = f"machine reboot {others[0].name} {others[1].name} --health-timeout 60s"
    with run_on_laptop(lab, witness, arguments) as command:
        lost = wait_for_shutdown(lab, command)
        output, _ = command.communicate(timeout=DEADLINE_S)

    print(output)  # noqa: T201
    failure = f"{lost.name} did not return within 60 s"
    assert (command.returncode, failure in output) == (1, True)
    assert any(failure in problem for problem in connect(witness).call(GET_STATUS).problems)
    eventually("it alerts", lambda: {"node-lost", "reboot-failed"} <= set(list_alerts(witness)), DEADLINE_S, 1)
    assert not any(server.has_shut_down for server in lab.servers)
    nodes = json.loads(witness.run("swarmlet machine ls -o json"))
    assert [(node["cordoned"], node["reboot_step"]) for node in nodes] == [(False, "")] * 3
    assert f"{lost.name} cannot be rebooted" in witness.run("! swarmlet machine reboot 2>&1")
    assert witness.run("swarmlet machine reboot --abort") == "There is no reboot."
