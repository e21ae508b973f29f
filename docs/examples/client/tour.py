"""Deploys a stack, scales it, follows its logs and removes it: python tour.py ../hello/compose.yaml

It finds the cluster as the `swarmlet` command does.
"""

import sys
import time
from contextlib import closing
from pathlib import Path

from swarmlet.api.common_endpoints import GET_SERVICE, LIST_SERVICES, LIST_TASKS, TasksQuery
from swarmlet.api.queries import StackQuery
from swarmlet.api.schema.services import ScaleRequest, ServiceState
from swarmlet.api.schema.stacks import DeployRequest
from swarmlet.client import ApiClient, ApiError
from swarmlet.features.deployments.endpoints import DEPLOY_STACK
from swarmlet.features.stacks.endpoints import (
    GET_STACK,
    REMOVE_STACK,
    SCALE_SERVICE,
    STREAM_LOGS,
    LogsQuery,
)


def wait_until_converged(client: ApiClient, stack: str, timeout_s: float = 120) -> None:
    deadline = time.monotonic() + timeout_s
    while (view := client.latest.call(GET_STACK, stack)).state is not ServiceState.HEALTHY:
        if time.monotonic() > deadline:
            sys.exit(f"{stack} is {view.state}: {[service.problem for service in view.services]}")
        time.sleep(0.2)


def print_first_lines(client: ApiClient, service: str) -> None:
    for task in client.call(LIST_TASKS, query=TasksQuery(service=service)):
        with closing(client.stream(STREAM_LOGS, task.id, query=LogsQuery(follow=True))) as lines:
            print(f"{task.service}.{task.slot} on {task.node}: {next(lines).text}")


def main(compose: Path) -> None:
    client = ApiClient.from_environment()
    client.call(DEPLOY_STACK, "tour", body=DeployRequest(compose=compose.read_text()))
    try:
        wait_until_converged(client, "tour")

        for planned in client.plan(SCALE_SERVICE, "tour.counter", body=ScaleRequest(replicas=2)).tasks:
            print(f"scaling would {planned.action} a task on {planned.node}")
        client.call(SCALE_SERVICE, "tour.counter", body=ScaleRequest(replicas=2))
        wait_until_converged(client, "tour")
        for service in client.call(LIST_SERVICES, query=StackQuery(stack="tour")):
            print(f"{service.id}: {service.ready} of {service.desired} ready")

        print_first_lines(client, "tour.counter")

        try:
            client.call(GET_SERVICE, "tour.db")
        except ApiError as error:
            print(f"status {error.problem.status}: {error}")
    finally:
        client.call(REMOVE_STACK, "tour")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
