"""Measure a push and a pull of a large layer, beside docker-registry: `scripts/bench registry`.

A pull through swarmlet is timed from the deploy until Podman has the image, so it includes admission and scheduling,
which `podman pull` does not have.
"""

import sys

from benchmarks.images import START_TIMEOUT_S, Transfers
from benchmarks.report import finish, ratio_row, row
from benchmarks.three_hosts import options
from lab.cluster import cluster
from lab.terminal import OPEN_API
from lab.upstream import Upstream

HOSTS = 3
"""Two hold the pushed image, and the third pulls it."""
RATIO_BAR = 1.3
PEER = "docker-registry"


def main() -> int:
    given = options("registry", __doc__, rounds=3, megabytes=500)
    with cluster(HOSTS, "podman") as lab:
        transfers = Transfers(lab, Upstream(lab), given.megabytes)
        lab.start(*OPEN_API, timeout_s=START_TIMEOUT_S)
        for _ in range(given.rounds):
            transfers.measure_push_and_pull()

    rows = []
    for verb in ("push", "pull"):
        name = f"{verb} of {given.megabytes} MB"
        ours_s, theirs_s = transfers.samples[verb], transfers.samples[f"direct {verb}"]
        rows.append(row(name, ours_s, "s", peer=PEER, peer_samples=theirs_s))
        rows.append(ratio_row(f"{name}, vs. {PEER}", ours_s, PEER, theirs_s, RATIO_BAR))
    return finish("registry", rows)


if __name__ == "__main__":
    sys.exit(main())
