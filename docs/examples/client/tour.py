"""Deploys a stack, scales it, follows its logs and removes it: python tour.py ../hello/compose.yaml

It finds the cluster as the `swarmlet` command does.
"""

import asyncio
import sys
import time
from contextlib import aclosing
from pathlib import Path

from swarmlet.api.client import ApiClient, ApiError, AsyncApiClient
from swarmlet.api.schema.services import ServiceState, TaskView
from swarmlet.api.schema.stacks import DeployRequest


def wait_until_converged(client: ApiClient, stack: str, timeout_s: float = 120) -> None:
    deadline = time.monotonic() + timeout_s
    while (view := client.latest.stacks.get(stack)).state is not ServiceState.HEALTHY:
        if time.monotonic() > deadline:
            sys.exit(f"{stack} is {view.state}: {[service.problem for service in view.services]}")
        time.sleep(0.2)


async def print_first_lines(service: str) -> None:
    """Of all its tasks at once."""
    client = AsyncApiClient.from_environment()

    async def first_line(task: TaskView) -> None:
        async with aclosing(client.tasks.logs(task.id, follow=True)) as lines:
            print(f"{task.service}.{task.slot} on {task.node}: {(await anext(lines)).text}")

    async with asyncio.timeout(60):
        await asyncio.gather(*map(first_line, await client.tasks.list(service=service)))


def main(compose: Path) -> None:
    client = ApiClient.from_environment()
    client.stacks.deploy("tour", DeployRequest(compose=compose.read_text()))
    try:
        wait_until_converged(client, "tour")

        for planned in client.services.scale.dry_run("tour.counter", 2).tasks:
            print(f"scaling would {planned.action} a task on {planned.node}")
        client.services.scale("tour.counter", 2)
        wait_until_converged(client, "tour")
        for service in client.services.list("tour"):
            print(f"{service.id}: {service.ready} of {service.wanted} ready")

        asyncio.run(print_first_lines("tour.counter"))

        try:
            client.services.get("tour.db")
        except ApiError as error:
            print(f"status {error.problem.status}: {error}")
    finally:
        client.stacks.remove("tour")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
