"""The loss of the files outside volumes, for requests that replace containers which Compose would have kept.

Each task's node measures its container. A container that could not be measured is a loss too, but needs no force:
otherwise nobody could empty a node whose engine hangs without giving up everything else that is lost with it.
"""

import asyncio
from collections.abc import Iterable

from msgspec.structs import replace

from swarmlet.api.agent_context import AgentContext, ClusterSnapshot
from swarmlet.errors import SwarmletError
from swarmlet.model.ids import NodeId
from swarmlet.model.losses import Loss, LossKind
from swarmlet.model.objects import Task
from swarmlet.model.quantities import format_name_list, format_size
from swarmlet.node.container_files import ContainerFiles
from swarmlet.node.task_calls import TaskRpc
from swarmlet.workloads.controllers.services.kept_containers import list_needed_containers

CONCURRENT_CALLS_MAX = 8


async def measure_container_losses(agent: AgentContext, tasks: Iterable[Task], fate: str = "replaced") -> list[Loss]:
    """Return what is lost if these tasks' containers are replaced. Those that would go anyway are left out."""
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
    losses = []
    for task, files in zip(needed_tasks, measurements, strict=True):
        if files.count or not files.is_complete:
            losses.append(_describe_loss(snapshot, task, files, fate))
    return losses


def _describe_loss(snapshot: ClusterSnapshot, task: Task, files: ContainerFiles, fate: str) -> Loss:
    container = f"The container of {task.service} on {snapshot.node_name(task.node)}"
    if files.count:
        amount = f"{'' if files.is_complete else 'at least '}{files.count} file{'' if files.count == 1 else 's'}"
        examples = format_name_list(files.examples, total_count=files.count)
        size = format_size(files.size_bytes)
        text = f"{container} is {fate}, and loses {amount} outside volumes ({size}): {examples}."
    else:
        text = f"{container} is {fate}, and loses any files outside volumes. They could not be measured."
    subject = f"the files in task {task.id} of {task.service}"
    return Loss(kind=LossKind.FILES, subject=subject, text=text, is_only_copy=files.count > 0)
