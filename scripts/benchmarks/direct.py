"""Connections that the kernel takes from task to task by a service's name, beside HAProxy and beside no proxy.

`scripts/bench direct`, as root, in a network of its own: wrk in one container calls nginx in another. The rules are
those that a traffic process writes where `proxy.direct` is set. All take turns within a round.
"""

import argparse
import os
import subprocess
import sys
import time
from functools import partial

from benchmarks.proxy import HAPROXY_CONFIG, NGINX, requests_per_s
from benchmarks.report import Row, finish, row
from lab.bridge import inside, join
from lab.cluster import eventually
from lab.workspace import Workspace
from swarmlet.model.ids import Address
from swarmlet.traffic.names.direct import DirectClient, Straight, Way
from swarmlet.traffic.names.host_rules import DesiredRules, HostRules

OWN_NETWORK = "SWARMLET_BENCH_NETWORK"
SUBNET, VIRTUAL = "10.210.7.0/24", "10.211.0.0/16"
CALLER, CALLED = 2, 3
NAMED, HAPROXY, STRAIGHT = Address("10.211.0.1", 80), Address("10.210.7.1", 9101), Address("10.210.7.3", 80)
MANY, FEW, TASKS_EACH, CHANGES = 1_000, 10, 10, 100
CLIENTS = {DirectClient(f"10.210.7.{number}", 0) for number in range(2, 250)}
NEW = ("-H", "Connection: close")


def told(services: int, changed: str = "") -> DesiredRules:
    """The first service is the one that is asked; `changed` is a task of the last one."""
    ways = {Way(NAMED.host, (STRAIGHT.host,), (0,))}
    for number in range(1, services):
        tasks = [f"10.210.8.{number % 200 + task}" for task in range(TASKS_EACH)]
        if changed and number == services - 1:
            tasks[0] = changed
        ways.add(Way(f"10.211.{1 + number // 250}.{1 + number % 250}", tuple(tasks), (0,)))
    return DesiredRules(False, 0, SUBNET, None, {}, Straight(1, frozenset((*ways, *CLIENTS))))


def milliseconds_a_change(rules: HostRules) -> list[float]:
    """Of one task's address, until the kernel has it."""
    wanted = [told(MANY, f"10.210.9.{number + 1}") for number in range(CHANGES)]
    found = []
    for each in wanted:
        began = time.perf_counter()
        rules.hold(each)
        found.append(1000 * (time.perf_counter() - began))
    assert not rules.problems, rules.problems
    return found


def measure(rounds: int, seconds: int) -> list[Row]:
    rules, enter = HostRules(VIRTUAL, "10.210.0.0/16", 8423), inside(CALLER)
    samples: dict[str, list[float]] = {}

    def take(name: str, at: Address, *words: str) -> None:
        value = requests_per_s(at, seconds, *words, enter=enter)
        samples.setdefault(name, []).append(value)
        print(f"  {name}: {value:.0f}", flush=True)

    for _ in range(rounds):
        rules.hold(told(MANY))
        take("kept", NAMED)
        take("kept, HAProxy", HAPROXY)
        take("kept, straight", STRAIGHT)
        take("new, many", NAMED, *NEW)
        take("new, HAProxy", HAPROXY, *NEW)
        rules.hold(told(FEW))
        take("new, few", NAMED, *NEW)
    rules.hold(told(MANY))

    def beside(title: str, one: str, other: str, peer: str, at_least: float) -> Row:
        ratios = sorted(ours / theirs for ours, theirs in zip(samples[one], samples[other], strict=True))
        value = ratios[len(ratios) // 2]
        return Row(title, round(value, 3), "×", peer, 1.0, f"≥ {at_least:g} ×", value >= at_least, ratios)

    kept, new = "requests, connections kept", "requests, a connection each"
    return [
        row(kept, samples["kept"], "/s", peer="HAProxy", peer_samples=samples["kept, HAProxy"]),
        beside(f"{kept}, ratio", "kept", "kept, HAProxy", "HAProxy", 1.6),
        beside("the same beside no name at all", "kept", "kept, straight", "direct", 0.9),
        row(new, samples["new, many"], "/s", peer="HAProxy", peer_samples=samples["new, HAProxy"]),
        beside("with 1,000 services beside 10", "new, many", "new, few", "", 0.95),
        row("a task's address changed among 10,000", milliseconds_a_change(rules), "ms", at_most=2.0),
    ]


def run(workspace: Workspace, rounds: int, seconds: int) -> list[Row]:
    join("10.210.7", 24, (CALLER, CALLED))
    for name, text, argv in (
        ("nginx.conf", NGINX.format(directory=workspace.path, at=STRAIGHT), [*inside(CALLED), "nginx", "-c"]),
        ("haproxy.cfg", HAPROXY_CONFIG.format(at=HAPROXY, to=STRAIGHT), ["haproxy", "-f"]),
    ):
        (workspace.path / name).write_text(text)
        workspace.spawn([*argv, str(workspace.path / name)], workspace.path / f"{name}.log")
    for at in (STRAIGHT, HAPROXY):
        words = [*inside(CALLER), "busybox", "nc", "-w", "1", at.host, str(at.port)]
        eventually(f"{at} answers", partial(_succeeds, words))
    return measure(rounds, seconds)


def _succeeds(words: list[str]) -> bool:
    return subprocess.run(words, check=False, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL).returncode == 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench direct", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=3, help="of each measurement")
    options = parser.parse_args()
    if OWN_NETWORK not in os.environ:
        alone = ["unshare", "--net", "--mount", "--propagation", "private", "--fork"]
        words = [*alone, sys.executable, "-m", "benchmarks.direct", *sys.argv[1:]]
        return subprocess.run(words, env={**os.environ, OWN_NETWORK: "1"}, check=False).returncode
    workspace = Workspace.create()
    try:
        return finish("direct", run(workspace, options.rounds, options.seconds))
    finally:
        workspace.close()


if __name__ == "__main__":
    sys.exit(main())
