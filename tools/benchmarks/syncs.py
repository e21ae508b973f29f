"""Measure what the syncs of Podman's storage add to a deploy with a new layer: `scripts/bench syncs`.

Two single servers take turns, and one of them runs a copy of this checkout without those syncs. Both use this machine's
disk, where a sync also waits for the writes of any other program.
"""

import json
import os
import shutil
import sys
import time
from typing import NamedTuple

from benchmarks.report import Row, finish, ratio_row, row
from benchmarks.three_hosts import options
from lab.cluster import Cluster, cluster, eventually
from lab.image_layouts import write_layout
from lab.release import patch_release, under_another_version
from lab.workspace import run
from swarmlet import __version__
from swarmlet.node.runtime.podman import storage

RATIO_BAR = 1.1
PEER = "without syncs"
WITHIN_S = 300.0


class Timing(NamedTuple):
    push_s: float
    rollout_s: float


def time_deploy(server: Cluster, version: str, megabytes: int) -> Timing:
    """Push an image with a new layer, and deploy it until the deployment is healthy."""
    agent = server.agents[0]
    layout = write_layout(server.workspace.path / version, version, megabytes)
    run("sync", "--file-system", str(layout.path), timeout_s=WITHIN_S)
    web = {"image": f"swarmlet.internal/site/web:{version}", "ports": ["8080:8080"], "stop_grace_period": "1s"}

    started_at = time.monotonic()
    agent.cli("image", "push", str(layout.path), f"site/web:{version}")
    pushed_at = time.monotonic()
    number = server.deploy("site", json.dumps({"services": {"web": web}}))["deployment"]
    path = f"/v1/stacks/site/deployments/{number}"
    eventually("the deployment is healthy", lambda: agent.get(path)["status"] == "healthy", WITHIN_S)
    timing = Timing(pushed_at - started_at, time.monotonic() - pushed_at)

    shutil.rmtree(layout.path)
    return timing


def measure(synced: Cluster, unsynced: Cluster, rounds: int, megabytes: int) -> list[Row]:
    """Time updates on both servers in turn, after a small first deploy that is not counted."""
    for server in (synced, unsynced):
        time_deploy(server, "first", 1)
    ours, theirs = [], []
    for number in range(rounds):
        ours.append(time_deploy(synced, f"v{number}", megabytes))
        theirs.append(time_deploy(unsynced, f"v{number}", megabytes))

    name = f"push and deploy of a new {megabytes} MB layer"
    ours_s, theirs_s = [sum(timing) for timing in ours], [sum(timing) for timing in theirs]
    rollouts_s, their_rollouts_s = [timing.rollout_s for timing in ours], [timing.rollout_s for timing in theirs]
    return [
        row(f"{name}, duration", ours_s, "s", peer=PEER, peer_samples=theirs_s),
        ratio_row(name, ours_s, PEER, theirs_s, RATIO_BAR),
        ratio_row("the deploy alone", rollouts_s, PEER, their_rollouts_s),
        row("load average at the end", [os.getloadavg()[0]], ""),
    ]


def main() -> int:
    arguments = options("syncs", __doc__, rounds=5, megabytes=300)
    with cluster(1, "podman") as synced, cluster(1, "podman") as unsynced:
        directory = unsynced.workspace.path / "release"
        unsynced.agents[0].release = under_another_version(__version__, directory)
        patch_release(directory, storage, "await asyncio.to_thread(_call_syncfs, directory)", "pass")
        for server in (synced, unsynced):
            server.use_default_observation()
            server.start(timeout_s=60)
        rows = measure(synced, unsynced, arguments.rounds, arguments.megabytes)
    return finish("syncs", rows)


if __name__ == "__main__":
    sys.exit(main())
