"""Time `machine init` on five servers, and a node pool's response to a pending task: `scripts/bench machines`.

The servers already have the distribution's packages, and the release is already built, so neither is timed.
"""

import argparse
import json
import sys
import time
from contextlib import closing
from functools import partial

from benchmarks.report import finish, row
from lab.cloud import IMAGE, ServerCloud, connect_directly
from lab.cluster import eventually
from lab.servers import server_lab
from swarmlet.api.common_endpoints import LIST_TASKS, TasksQuery
from swarmlet.api.schema.services import ScaleRequest
from swarmlet.client import ApiClient
from swarmlet.features.stacks.endpoints import SCALE_SERVICE

JOIN_S_MAX, CALL_S_MAX, RUNNING_S_MAX = 60.0, 3.0, 10.0
WITHIN_S, POLL_S = 300.0, 0.2
SERVICE = {
    "image": f"swarmlet.internal/{IMAGE}",
    "command": ["/bin/counter"],
    "deploy": {
        "replicas": 0,
        "placement": {"constraints": ["node.labels.swarmlet.pool == workers"], "max_replicas_per_node": 1},
    },
}


def has_running(cloud: ServerCloud, client: ApiClient, count: int) -> bool:
    cloud.check_boots()
    return (
        sum(task.phase == "running" for task in client.call(LIST_TASKS, query=TasksQuery(service="shop.web"))) == count
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench machines", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="the number of pool nodes, which are added one by one")
    parser.add_argument("--hosts", type=int, default=5, help="the number of servers for `machine init`")
    options = parser.parse_args()
    rounds, calls, starts = options.rounds, [], []
    with server_lab() as lab, closing(ServerCloud(lab)) as cloud:
        servers = [lab.create(f"node{number}", preinstalled=True) for number in range(1, options.hosts + 1)]
        command = "machine", "init", *(f"root@{server.address}" for server in servers)
        cloud.cli(*command, "--dry-run")  # builds the release
        began = time.monotonic()
        cloud.cli(*command)
        joined_s = time.monotonic() - began

        directory, client = lab.workspace.path, connect_directly(servers[0])
        cloud.cli(
            "machine", "pool", "set", "workers", "-f", cloud.write_pool_file(directory / "pool.yaml", max_count=rounds)
        )
        cloud.push_image(servers[0])
        (directory / "compose.yaml").write_text(json.dumps({"services": {"web": SERVICE}}))
        cloud.cli("deploy", "shop", "-f", str(directory / "compose.yaml"))
        for count in range(1, rounds + 1):
            began = time.monotonic()
            client.call(SCALE_SERVICE, "shop.web", body=ScaleRequest(replicas=count))
            eventually("the task runs", partial(has_running, cloud, client, count), WITHIN_S, POLL_S)
            server = cloud.servers[cloud.created[-1]]
            calls.append(server.requested_at - began)
            starts.append(time.monotonic() - server.booted_at)
    rows = [
        row(f"{options.hosts} hosts joined, without the package manager", [joined_s], "s", at_most=JOIN_S_MAX),
        row("pending task to provider call", calls, "s", at_most=CALL_S_MAX),
        row("node booted to task running", starts, "s", at_most=RUNNING_S_MAX),
    ]
    return finish("machines", rows)


if __name__ == "__main__":
    sys.exit(main())
