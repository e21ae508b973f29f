"""The loss of the files outside volumes, for requests that replace or remove containers.

Each task's node measures its container. A container that could not be measured is a loss too, but needs no force:
otherwise nobody could empty a node whose engine hangs without giving up everything else that is lost with it.
"""

import asyncio
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.objects import Task
from swarmlet.model.quantities import format_name_list, format_size
from swarmlet.node.container_files import ContainerFiles
from swarmlet.node.saved_files import KEPT_DAYS
from swarmlet.node.task_calls import TaskRpc
from swarmlet.workloads.controllers.services.kept_containers import list_needed_containers

CONCURRENT_CALLS_MAX = 8


class MeasuredContainer(NamedTuple):
    """A container that has files outside volumes, or may have some."""

    task: Task
    node_name: str
    files: ContainerFiles

    @property
    def needs_consent(self) -> bool:
        """Whether even a request that replaces containers by its nature must not give up these files unasked."""
        # An application that starts without its database gives wrong results, although the files have a copy.
        return self.files.count > 0 and (bool(self.files.database) or not self.files.can_be_saved)

    def describe_loss(self, fate: str, *, is_only_copy: bool) -> Loss:
        """Return the loss of the files if the container is `replaced` or `removed`."""
        files = self.files
        container = f"The container of {self.task.service} on {self.node_name}"
        if files.count:
            amount = f"{'' if files.is_complete else 'at least '}{files.count} file{'' if files.count == 1 else 's'}"
            examples = format_name_list(files.examples, total_count=files.count)
            size = format_size(files.size_bytes)
            text = f"{container} is {fate}, and loses {amount} outside volumes ({size}): {examples}."
        else:
            text = f"{container} is {fate}, and loses any files outside volumes. They could not be measured."
        if files.count and not is_only_copy:
            text += f" They are saved for {KEPT_DAYS} days: {self.format_recovery()}."
        subject = f"the files in task {self.task.id} of {self.task.service}"
        return Loss(kind=LossKind.FILES, subject=subject, text=text, is_only_copy=is_only_copy)

    def format_recovery(self) -> str:
        """Return the quoted command that fetches the saved files."""
        return f"'swarmlet task cp --replaced {self.task.service}:/ DIRECTORY'"


async def measure_container_losses(agent: AgentContext, tasks: Iterable[Task]) -> list[Loss]:
    """Return the losses of a request that replaces containers which Compose would keep. Any file needs force."""
    containers = await measure_containers(agent, tasks)
    return [container.describe_loss("replaced", is_only_copy=container.files.count > 0) for container in containers]


async def measure_containers(agent: AgentContext, tasks: Iterable[Task]) -> list[MeasuredContainer]:
    """Return the containers of some tasks that may have files. Those that would go anyway are left out."""
    snapshot = agent.take_snapshot()
    # A running task on a failed node is replaced without any request.
    candidates = [task for task in tasks if not (task.may_start and snapshot.state.is_down(task.node))]
    inputs = replace(snapshot.reconcile_input, state=snapshot.state.copy())
    needed_tasks = await asyncio.to_thread(list_needed_containers, inputs, candidates) if candidates else []
    slots = asyncio.Semaphore(CONCURRENT_CALLS_MAX)
    silent_nodes: set[NodeId] = set()

    async def measure(task: Task) -> ContainerFiles:
        async with slots:
            if task.node not in silent_nodes and not snapshot.state.is_down(task.node):
                try:
                    return await agent.get(TaskRpc).measure_files(task)
                except SwarmletError:
                    silent_nodes.add(task.node)  # so that its other tasks do not each wait for a timeout
            return ContainerFiles(is_complete=False)

    measurements = await asyncio.gather(*map(measure, needed_tasks))
    containers = []
    for task, files in zip(needed_tasks, measurements, strict=True):
        if files.count or not files.is_complete:
            containers.append(MeasuredContainer(task, snapshot.node_name(task.node), files))
    return containers
