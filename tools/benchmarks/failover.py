"""Count failed requests while a service's tasks are killed or replaced: `scripts/bench failover`, as root.

Requests arrive at a steady rate on each path in turn, while every task is killed and during a rolling update. Clients
do not retry. Then, without load, it measures how long a killed task stays in each path on each host.

A request that was connected when a task died may have been read by that task, so it cannot be retried safely
(docs/guides/ports.md). Those failures are reported separately, without a target.
"""

import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial

from benchmarks.report import Row, finish
from benchmarks.three_hosts import WEB_PORT, control_row, nginx, options, slowest_row, zero_count_row
from lab.cluster import Cluster, cluster, eventually
from lab.programs import steady
from lab.programs.steady import Request
from lab.tasks import IDLE, Container, a_service, containers, deploy, program, service_ip_of
from lab.workspace import run

PUBLISHED = 8080
OUT_WITHIN_S = 1.0
PATIENCE_S, LOOK_EVERY_S = 30.0, 0.05
CALM_S = 1.0
"""The duration of load before and after each change, long enough for every task to get requests."""
FAILURES_SHOWN_MAX = 5

Span = tuple[float, float]
"""The interval from a SIGKILL to the process's exit."""


class Failover:
    def __init__(self, lab: Cluster, replicas: int, rate: int) -> None:
        self._made = lab
        self._replicas = replicas
        self._rate = rate
        self._version = 0
        self._update()
        self._clients, self._ip = containers(lab, "bench.client"), service_ip_of(lab, "bench.web")
        # The proxy lists a service IP's port only after it has carried a connection there, as for the node itself.
        for host in lab.hosts:
            run(*host.enter(), "busybox", "wget", "-q", "-O", "-", f"http://{self._ip}/")

    def _update(self, **keys: str) -> None:
        self._version += 1
        ports, version = [f"{PUBLISHED}:{WEB_PORT}"], {"VERSION": str(self._version)}
        web = nginx(ports=ports, environment=version, deploy={"replicas": self._replicas}, **keys)
        deploy(self._made, "bench", {"client": a_service(*IDLE), "web": web})

    def _backends(self) -> list[Container]:
        found = containers(self._made, "bench.web")
        assert len(found) == self._replicas, found
        return found

    # Under load

    def under_load(self) -> Iterator[Row]:
        inside = [[*client.enter(), *program("steady")] for client in self._clients]
        paths = {
            "name": [[*arguments, "web", str(WEB_PORT)] for arguments in inside],
            "service IP": [[*arguments, self._ip, str(WEB_PORT)] for arguments in inside],
            "published port": [[sys.executable, steady.__file__, at, str(PUBLISHED)] for at in self._made.addresses],
        }
        for path, commands in paths.items():
            runs = self._backends()
            with requests(commands, self._rate) as killing:
                crashes = [self._kill_and_wait(run) for run in runs]
            runs += self._backends()
            with requests(commands, self._rate) as updating:
                self._update()
                eventually("the old tasks have ended", partial(have_ended, runs), PATIENCE_S, LOOK_EVERY_S)
            runs += self._backends()
            yield from judged(path, killing, crashes, updating)
            addresses, answers = {run.address for run in runs}, {request.answer for request in killing + updating}
            yield control_row("requests per second", min(map(rate_of, (killing, updating))), 0.9 * self._rate)
            yield control_row("old and new tasks that responded", len(addresses & answers), len(addresses))

    def _kill_and_wait(self, backend: Container) -> Span:
        began = time.monotonic()
        backend.kill()
        span = began, time.monotonic()
        again = eventually("it runs again", backend.again, PATIENCE_S, LOOK_EVERY_S)
        eventually("it serves", lambda: all(self._in_names(client, again) for client in self._clients), PATIENCE_S, 0.1)
        time.sleep(CALM_S)
        return span

    # Out of every path

    def withdrawal(self) -> Iterator[Row]:
        """Time the removal of killed tasks. They stay dead, since a quick restart would hide a missing removal."""
        self._update(restart="no")
        paths = {
            "tasks.NAME": self._in_names,
            "the service IP": partial(self._in_proxy, f"{self._ip}:{WEB_PORT}"),
            "the published port": partial(self._in_proxy, str(PUBLISHED)),
        }
        samples = [self._seconds_in(paths, backend) for backend in self._backends()[1:]]
        for path in paths:
            yield slowest_row(
                f"a killed task is removed from {path} on all hosts", [sample[path] for sample in samples], OUT_WITHIN_S
            )

    def _seconds_in(
        self, paths: dict[str, Callable[[Container, Container], bool]], backend: Container
    ) -> dict[str, float]:
        """Time how long a backend stays in each path. Polling time counts against swarmlet."""
        looks = [(path, partial(has, client, backend)) for path, has in paths.items() for client in self._clients]
        for path, has in looks:
            eventually(f"the running task is in {path}", has, PATIENCE_S)

        def seconds_while(has: Callable[[], bool]) -> float:
            while has() and time.monotonic() < began + PATIENCE_S:
                time.sleep(LOOK_EVERY_S)
            return time.monotonic() - began

        time.sleep(CALM_S)  # let the engine remove the previous container
        began = time.monotonic()
        backend.kill()
        with ThreadPoolExecutor(len(looks)) as threads:
            found = [(path, threads.submit(seconds_while, has)) for path, has in looks]
        return {path: max(request.result() for of, request in found if of == path) for path in paths}

    def _in_names(self, client: Container, backend: Container) -> bool:
        return backend.address in client.resolve("tasks.web")

    def _in_proxy(self, port: str, client: Container, backend: Container) -> bool:
        shown = client.agent.get("/v1/traffic")["items"]
        return any(line["port"] == port and line["task"] == backend.task for line in shown)


@contextmanager
def requests(commands: list[list[str]], rate: int) -> Iterator[list[Request]]:
    """Run the commands at a combined rate during the block, then fill the yielded list with their requests."""
    found: list[Request] = []
    with ExitStack() as running:
        # The kernel may share CPU time by session (autogroup), and each agent has its own.
        start = partial(subprocess.Popen, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
        clients = [running.enter_context(start([*arguments, str(rate / len(commands))])) for arguments in commands]
        assert all(other_client.stdout.readline() for other_client in clients), "a client did not start"
        time.sleep(CALM_S)
        yield found
        time.sleep(CALM_S)
        for client in clients:
            client.stdin.close()
        found += [Request(*one) for other_client in clients for one in json.load(other_client.stdout)]


def have_ended(runs: list[Container]) -> bool:
    return not any(run.is_running() for run in runs)


def rate_of(sent: list[Request]) -> float:
    """Return the rate by actual start times, which reveals a client that falls behind."""
    return len(sent) / (max(request.began_at for request in sent) - min(request.began_at for request in sent))


def was_in_flight(request: Request, crashes: list[Span]) -> bool:
    at = request.connected_at
    return at is not None and any(at <= ended and request.ended_at >= killed for killed, ended in crashes)


def judged(path: str, killing: list[Request], crashes: list[Span], updating: list[Request]) -> Iterator[Row]:
    failed = [other_request for other_request in killing if other_request.failure]
    in_flight = sum(was_in_flight(other_request, crashes) for other_request in failed)
    reasons = Counter(other_request.failure for other_request in killing + updating if other_request.failure)
    print(f"  {path}: {len(killing)} and {len(updating)} requests; failures: {dict(reasons)}", flush=True)
    for request in [other_request for other_request in failed if not was_in_flight(other_request, crashes)][
        :FAILURES_SHOWN_MAX
    ]:
        ended = min((ended for _, ended in crashes), key=lambda at: abs(at - request.began_at))
        times = ", ".join("never" if at is None else f"{at - ended:+.3f} s" for at in request[:3])
        print(
            f"    {request.failure}; start, connect and failure times, relative to a task's exit: {times}", flush=True
        )
    yield zero_count_row(
        f"{path}, rolling kill: failed requests that connected later or not at all", len(failed) - in_flight
    )
    yield Row(f"{path}, rolling kill: failed requests that were in flight at a kill", in_flight, "")
    yield zero_count_row(
        f"{path}, rolling update: failed requests", sum(bool(other_request.failure) for other_request in updating)
    )
    yield Row(
        "  the slowest request",
        round(max(other_request.ended_at - other_request.began_at for other_request in killing + updating), 3),
        "s",
    )


def main() -> int:
    given = options("failover", __doc__, replicas=3, rate=500)
    with cluster(3, "podman") as lab:
        lab.start()
        bench = Failover(lab, given.replicas, given.rate)
        rows = [*bench.under_load(), *bench.withdrawal()]
    return finish("failover", rows)


if __name__ == "__main__":
    sys.exit(main())
