"""What a deploy does after its commit. A dry run, a refused deploy and a waiting one never get here."""

import asyncio

import structlog

from swarmlet.api.agent_context import AgentContext
from swarmlet.errors import SwarmletError
from swarmlet.features.deployments.plan.requests import ParsedRequest
from swarmlet.features.ingress.certificates.imports import CertificateImporter
from swarmlet.model.ids import StackName
from swarmlet.model.objects import Task
from swarmlet.node.task_calls import TaskRpc
from swarmlet.workloads.controllers.stacks.commands import services_of_stack

log = structlog.get_logger()


async def complete_deploy(agent: AgentContext, parsed: ParsedRequest) -> list[str]:
    """Store a stack's certificates and retry its parked tasks. Return the hosts whose certificate has changed."""
    importer = agent.get(CertificateImporter)
    hosts = [certificate.host for certificate in parsed.certificates if await importer.import_if_changed(certificate)]
    await _retry_parked_tasks(agent, StackName(parsed.stack.spec.name))
    return hosts


async def _retry_parked_tasks(agent: AgentContext, stack: StackName) -> None:
    """Retry tasks that wait after repeated failures. Users expect this even if the file has not changed."""
    snapshot = agent.take_snapshot()
    parked_tasks = []
    for service in services_of_stack(snapshot.state, stack):
        for stored in snapshot.state.tasks_of(service):
            status = snapshot.task_status(stored.value)
            if status is not None and status.parked:
                parked_tasks.append(stored.value)
    await asyncio.gather(*(_retry_task(agent, task) for task in parked_tasks))


async def _retry_task(agent: AgentContext, task: Task) -> None:
    try:
        await agent.get(TaskRpc).retry(task)
    except SwarmletError as error:  # the task's node retries on its own later
        log.info("task_not_retried", task=task.id, reason=str(error))
