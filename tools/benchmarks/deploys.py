"""Measure the agent's memory and its data directory over many deploys: `scripts/bench deploys`.

One host with the process runtime deploys a stack again and again. Both figures are level if their peak in the last
quarter of the run is near that in the second, which leaves out the first filling of the bounded histories.
"""

import json
import sys
import time

from benchmarks.report import finish, ratio_row, row
from benchmarks.start import read_pss_mib
from benchmarks.three_hosts import options
from lab import image
from lab.cluster import Cluster, cluster, eventually
from lab.workspace import run

LEVEL_BAR = 1.05
SAMPLE_COUNT = 40
PATIENCE_S = 120.0


def deploy(lab: Cluster, version: int) -> None:
    web = {"image": image.NAME, "command": ["counter"], "environment": {"VERSION": str(version)}}
    reply = lab.deploy("shop", json.dumps({"services": {"web": web}}))
    path = f"/v1/stacks/shop/deployments/{reply['deployment']}"
    eventually("it is healthy", lambda: lab.agents[0].get(path)["status"] == "healthy", PATIENCE_S)


def main() -> int:
    given = options("deploys", __doc__, deploys=1000)
    batch = max(1, given.deploys // SAMPLE_COUNT)
    samples: dict[str, list[float]] = {"the agent's memory": [], "its data directory": []}
    with cluster(1, "process") as lab:
        (agent,) = lab.agents
        agent.own_settings |= {"proxy.drain_s": "0", "scheduling.observation": "0"}
        lab.start()
        assert agent.process is not None
        for number in range(SAMPLE_COUNT):
            began_at = time.monotonic()
            for version in range(number * batch, (number + 1) * batch):
                deploy(lab, version)
            memory_mib = read_pss_mib(agent.process.pid)
            directory_mib = int(run("du", "-sk", str(agent.data_directory), check=False).split()[0]) / 1024
            samples["the agent's memory"].append(memory_mib)
            samples["its data directory"].append(directory_mib)
            deploy_s = (time.monotonic() - began_at) / batch
            print(
                f"{(number + 1) * batch}: {memory_mib:.1f} MiB, {directory_mib:.1f} MiB on disk, {deploy_s:.2f} s each"
            )

    rows = []
    quarter = SAMPLE_COUNT // 4
    for what, values_mib in samples.items():
        name = f"{SAMPLE_COUNT * batch:,} deploys, {what}"
        early_mib = max(values_mib[quarter : 2 * quarter])
        late_mib = max(values_mib[-quarter:])
        rows.append(row(name, [late_mib], "MiB", peer="at half of them", peer_samples=[early_mib]))
        rows.append(ratio_row(f"{name}, at the end", [late_mib], "its size halfway", [early_mib], LEVEL_BAR))
    return finish("deploys", rows)


if __name__ == "__main__":
    sys.exit(main())
