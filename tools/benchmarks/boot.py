"""Time a boot with many stacks beside Docker's: `scripts/bench boot`.

Each system starts with the containers of its last boot, and has booted once all of them run and every web server
answers on its published port. Docker gets a network for each stack, as from Compose.
"""

import sys
import time
from collections.abc import Callable
from functools import partial

from benchmarks import many_stacks
from benchmarks.docker_swarm import Daemon
from benchmarks.report import finish, ratio_row, row
from benchmarks.three_hosts import options
from lab import image
from lab.cluster import Cluster, cluster, eventually, fetch_body
from lab.hosts import NamespaceHost

RATIO_BAR = 0.75
PEER = "Docker"
PATIENCE_S = 900.0
POLL_S = 0.5


def time_boot(
    host: NamespaceHost, stack_count: int, start: Callable[[], None], count_running: Callable[[], int]
) -> float:
    service_count = sum(len(many_stacks.list_services(number)) for number in range(stack_count))
    began_at = time.monotonic()
    start()
    eventually("all containers run", lambda: count_running() == service_count, PATIENCE_S, POLL_S)
    for port in range(many_stacks.FIRST_PORT, many_stacks.FIRST_PORT + stack_count):
        eventually(f"port {port} answers", lambda port=port: fetch_body(host.address, port), PATIENCE_S)
    took_s = time.monotonic() - began_at
    print(f"{service_count} services after {took_s:.1f} s", flush=True)
    return took_s


def measure_swarmlet(lab: Cluster, host: NamespaceHost, stack_count: int, rounds: int) -> list[float]:
    (agent,) = lab.agents
    many_stacks.deploy_stacks(lab, range(stack_count))

    def shut_down() -> None:
        agent.kill()
        host.halt()

    def start() -> None:
        host.power_on()
        agent.start(lab.addresses)

    def count_ready() -> int:
        return sum(task["ready"] for task in agent.get("/v1/tasks?consistency=local")["items"])

    samples_s = []
    for _ in range(rounds):
        shut_down()
        samples_s.append(time_boot(host, stack_count, start, count_ready))
    shut_down()
    return samples_s


def measure_docker(lab: Cluster, host: NamespaceHost, stack_count: int, rounds: int) -> list[float]:
    daemon = Daemon(host)
    try:
        daemon.start()
        daemon.docker("import", str(lab.workspace.path / "image.tar"), image.NAME)
        for number in range(stack_count):
            stack = many_stacks.name_stack(number)
            daemon.docker("network", "create", f"--subnet=10.199.{number}.0/24", stack)
            web_options = (f"--publish={many_stacks.FIRST_PORT + number}:8080", f"--volume={stack}:/www/files")
            for service in many_stacks.list_services(number):
                own_options = web_options if service == "web" else ()
                daemon.docker("run", "-d", "--restart=always", f"--network={stack}", *own_options, image.NAME, "web")

        samples_s = []
        for _ in range(rounds):
            daemon.stop()
            start = partial(daemon.start, PATIENCE_S)
            samples_s.append(time_boot(host, stack_count, start, lambda: len(daemon.get("/containers/json", 60))))
        return samples_s
    finally:
        daemon.stop()


def main() -> int:
    given = options("boot", __doc__, rounds=2, stacks=50)
    with cluster(1, "podman") as lab:
        lab.use_default_observation()
        lab.start()
        (host,) = lab.hosts
        assert isinstance(host, NamespaceHost)
        ours_s = measure_swarmlet(lab, host, given.stacks, given.rounds)
    with cluster(1, "podman") as lab:
        (host,) = lab.hosts
        assert isinstance(host, NamespaceHost)
        theirs_s = measure_docker(lab, host, given.stacks, given.rounds)

    name = f"boot until {given.stacks} stacks serve"
    rows = [row(name, ours_s, "s", peer=PEER, peer_samples=theirs_s)]
    return finish("boot", [*rows, ratio_row(f"{name}, vs. Docker", ours_s, "", theirs_s, RATIO_BAR)])


if __name__ == "__main__":
    sys.exit(main())
