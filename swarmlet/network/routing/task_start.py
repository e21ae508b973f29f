"""Holds back a task's program until the data plane knows the task, so that its first lookup and connection work.

The wait is limited, because tasks must also run while the data plane is down. The firewall blocks an unknown address,
so a task that starts too early gains no access.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import structlog

from swarmlet._util.waiting import ChangeSignal, wait_until
from swarmlet.model.objects import Task
from swarmlet.model.state import ClusterState
from swarmlet.network.routing.controller import DataPlaneController

SERVICE_IP_WAIT_S = 10.0
"""How long a starting task waits for its service IP. That never comes if the range is exhausted."""
DATA_PLANE_WAIT_S = 60.0
"""How long a starting task waits for the data plane. That is enough to replace a process that hangs."""

log = structlog.get_logger()


async def wait_for_task_network(
    data_plane: DataPlaneController, get_state: Callable[[], ClusterState], state_changed: ChangeSignal, task: Task
) -> None:
    """Wait until DNS and the network policy know a starting task, whose status already has its address."""

    def lacks_service_ip() -> bool:
        state = get_state()
        return task.service in state.services and state.service_ip_of(task.service) is None

    # The data plane knows only services with a service IP, which the leader may commit after their first tasks.
    with suppress(TimeoutError):
        async with asyncio.timeout(SERVICE_IP_WAIT_S):
            await wait_until(lambda: not lacks_service_ip(), state_changed)
    is_applied = await data_plane.wait_until_applied(DATA_PLANE_WAIT_S)
    if not is_applied or lacks_service_ip():
        log.warning("task_starts_without_dns", task=task.id, hint="see 'swarmlet status'")
