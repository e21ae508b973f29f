"""Measure an image's way to five hosts, and an edit's way to three: `scripts/bench images`.

Every measurement uses a new image of random bytes, so nothing is cached.
"""

import json
import shutil
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import count

from benchmarks.report import Row, compared_row, finish, row
from benchmarks.three_hosts import options, slowest_row
from benchmarks.volumes import resident_mb
from lab.cluster import Agent, Cluster, cluster, eventually
from lab.hosts import NamespaceHost, rate_limited
from lab.image_layouts import Layout, find_copies, write_layout
from lab.projects import GUESTBOOK_PORT, NOTES_PORT, GuestbookProject, NotesProject
from lab.terminal import OPEN_API
from lab.upstream import Upstream, stand_ins
from lab.workspace import run

HOSTS, UPSTREAM_MB_PER_S = 5, 20.0
SPEEDUP_BAR, MEMORY_BAR_MB, EDIT_BAR_S = 2.0, 50.0, 10.0
START_TIMEOUT_S, TRANSFER_TIMEOUT_S = 120.0, 900.0


class Transfers:
    """Times transfers on one cluster, and collects the samples by name."""

    def __init__(self, lab: Cluster, upstream: Upstream, size_mb: int) -> None:
        self._cluster, self._upstream, self._size_mb = lab, upstream, size_mb
        self._names = (f"bench/image:{number}" for number in count())
        self.samples: defaultdict[str, list[float]] = defaultdict(list)

    def measure_fan_out(self) -> None:
        """Pull an upstream image onto all hosts at once, directly and through swarmlet."""
        agents, limit = self._cluster.agents, partial(rate_limited, _host(self._cluster.agents[0]).bridge)
        with self._new_image() as (name, layout):
            self._upstream.push(layout, name)
            with limit(UPSTREAM_MB_PER_S):
                self._time("direct fan-out", partial(self._pull_directly, name, agents))
        with self._new_image() as (name, layout):
            self._upstream.push(layout, name)
            before = self._upstream.served_bytes()
            with limit(UPSTREAM_MB_PER_S):
                self._time("fan-out", partial(self._deploy, f"docker.io/{name}", agents))
            served = self._upstream.served_bytes() - before
            self.samples["reads"].append(max(served[digest] / layout.size_of(digest) for digest in layout.blobs))

    def measure_push_and_pull(self) -> None:
        """Push an image with skopeo, and pull it onto one host that has no copy."""
        lab = self._cluster
        with self._new_image() as (name, layout):
            self._time("direct push", partial(self._upstream.push, layout, name))
            self._time("direct pull", partial(self._pull_directly, name, lab.agents[:1]))
        with self._new_image() as (name, layout):
            access = ("--dest-tls-verify=false", f"--dest-creds=bench:{lab.token}")
            copy = ("skopeo", "copy", *access, f"oci:{layout.path}", f"docker://{lab.addresses[0]}:8420/{name}")
            self._time("push", lambda: run(*copy, timeout_s=TRANSFER_TIMEOUT_S))
            holders = find_copies(lab, layout.blobs[-1])
            puller = next(agent for agent in lab.agents if agent not in holders)
            self._time("pull", partial(self._deploy, f"swarmlet.internal/{name}", [puller]))

    @contextmanager
    def _new_image(self) -> Iterator[tuple[str, Layout]]:
        name = next(self._names)
        layout = write_layout(self._cluster.workspace.path / "layout", name, self._size_mb)
        yield name, layout
        shutil.rmtree(layout.path)
        self._cluster.agents[0].cli("rm", "bench", "--yes", "--force", check=False)
        for agent in self._cluster.agents:
            podman = partial(run, *_host(agent).podman(), timeout_s=TRANSFER_TIMEOUT_S)
            eventually("no container is left", lambda podman=podman: not podman("ps", "-aq"), START_TIMEOUT_S, 0.5)
            podman("rmi", "--all", "--force")

    def _time(self, name: str, action: Callable[[], object]) -> None:
        run("sync", "--file-system", str(self._cluster.workspace.path), timeout_s=TRANSFER_TIMEOUT_S)
        began = time.monotonic()
        action()
        self.samples[name].append(time.monotonic() - began)
        print(f"{name}: {self.samples[name][-1]:.2f} s", flush=True)

    def _pull_directly(self, name: str, agents: Sequence[Agent]) -> None:
        def pull(agent: Agent) -> None:
            run(*_host(agent).podman(), "pull", f"{self._upstream.address}/{name}", timeout_s=TRANSFER_TIMEOUT_S)

        with ThreadPoolExecutor(len(agents)) as threads:
            list(threads.map(pull, agents))

    def _deploy(self, image: str, agents: Sequence[Agent]) -> None:
        """Deploy an image to hosts, and wait until their Podman has it."""
        places = {agent: {"placement": {"constraints": [f"node.hostname == {agent.name}"]}} for agent in agents}
        services = {agent.name: {"image": image, "stop_signal": "SIGKILL", "deploy": places[agent]} for agent in agents}
        self._cluster.deploy("bench", json.dumps({"services": services}))
        for agent in agents:
            # Reading this file costs nothing, whereas polling Podman would slow down the pull.
            listed = agent.host.directory / "root/overlay-images/images.json"
            eventually("the pull", lambda file=listed: "bench/image" in file.read_text(), TRANSFER_TIMEOUT_S)


def _host(agent: Agent) -> NamespaceHost:
    assert isinstance(agent.host, NamespaceHost)
    return agent.host


@contextmanager
def watching_memory(lab: Cluster) -> Iterator[list[float]]:
    """Yield a list of the largest growth of any agent's memory, sampled during the block."""
    idle_mb, growth_mb, end = {agent: resident_mb(agent) for agent in lab.agents}, [0.0], threading.Event()

    def watch() -> None:
        while not end.wait(0.1):
            growth_mb.append(max(resident_mb(agent) - idle for agent, idle in idle_mb.items()))

    with ThreadPoolExecutor(1) as thread:
        watcher = thread.submit(watch)
        try:
            yield growth_mb
        finally:
            end.set()
        watcher.result()


def measure_transfers(size_mb: int, rounds: int) -> list[Row]:
    with cluster(HOSTS, "podman") as lab:
        transfers = Transfers(lab, Upstream(lab), size_mb)
        lab.start(*OPEN_API, timeout_s=START_TIMEOUT_S)
        with watching_memory(lab) as growth_mb:
            for _ in range(rounds):
                transfers.measure_fan_out()
                transfers.measure_push_and_pull()  # only for its use of memory: `registry` reports its times
    samples, fan_out = transfers.samples, f"{size_mb} MB to {HOSTS} hosts, upstream at {UPSTREAM_MB_PER_S:g} MB/s"
    speedups = [direct / ours for direct, ours in zip(samples["direct fan-out"], samples["fan-out"], strict=True)]
    return [
        row(fan_out, samples["fan-out"], "s", peer="direct pulls", peer_samples=samples["direct fan-out"]),
        compared_row(f"{fan_out}, speedup", speedups, "×", "", [], at_least=SPEEDUP_BAR),
        row("reads of each upstream blob", [max(samples["reads"])], "", at_most=1),
        row("extra agent memory", [max(growth_mb)], "MB", at_most=MEMORY_BAR_MB),
    ]


def measure_edits(project: NotesProject | GuestbookProject, port: int, name: str, rounds: int) -> Row:
    """Time edits from the end of the build until every task on the three hosts serves the new version."""
    project.deploy()
    samples_s = []
    for version in (f"edit{number}" for number in range(rounds)):
        project.edit(version)
        project.deploy("--detach")
        project.wait_until_served(port, version)
        samples_s.append(time.time() - project.built_at())
        project.cluster.wait_converged(project.stack, TRANSFER_TIMEOUT_S)
    project.cluster.agents[0].cli("rm", project.stack, "--yes", "--force")
    return slowest_row(f"one-line edit of {name}, from the end of the build to three hosts", samples_s, EDIT_BAR_S)


def main() -> int:
    given = options("images", __doc__, rounds=3, megabytes=500)
    rows = measure_transfers(given.megabytes, given.rounds)
    with cluster(3, "podman") as lab:
        Upstream(lab, stand_ins())
        lab.start(timeout_s=START_TIMEOUT_S)
        rows.append(measure_edits(NotesProject(lab), NOTES_PORT, "a 2 MB image", given.rounds))
        rows.append(measure_edits(GuestbookProject(lab), GUESTBOOK_PORT, "the example (300 MB)", given.rounds))
    return finish("images", rows)


if __name__ == "__main__":
    sys.exit(main())
