"""Find the files outside volumes that a deploy's new containers will lack.

Their nodes save them (`node.saved_files`), so an everyday deploy only names them. It is held if they cannot be saved,
or if they are a database, without which the application would start empty.
"""

from swarmlet.api.agent_context import AgentContext
from swarmlet.api.container_losses import MeasuredContainer, measure_containers
from swarmlet.features.deployments.plan.core import ReplacedFiles
from swarmlet.model.deployments import Risk, RiskKind
from swarmlet.model.ids import ServiceId, StackName
from swarmlet.model.objects import Task
from swarmlet.model.quantities import format_name_list, format_size
from swarmlet.model.state import ClusterState
from swarmlet.node.saved_files import KEPT_DAYS
from swarmlet.workloads.controllers.census import list_services
from swarmlet.workloads.controllers.services.kept_containers import can_run_in_container


async def measure_replaced_files(
    agent: AgentContext, before: ClusterState, after: ClusterState, stack: StackName
) -> ReplacedFiles:
    """Measure the containers that a deploy replaces or removes."""
    tasks = [] if before.is_copy(stack) else _list_replaced_tasks(before, after, stack)
    by_service: dict[ServiceId, list[MeasuredContainer]] = {}
    for container in await measure_containers(agent, tasks):
        if container.files.count:
            by_service.setdefault(container.task.service, []).append(container)

    risks = []
    notices = []
    for containers in by_service.values():
        container = max(containers, key=lambda container: (container.needs_consent, container.files.count))
        if container.needs_consent:
            risks.append(_build_risk(container))
        else:
            notices.append(_describe_saved_files(container))
    return ReplacedFiles(risks, notices)


def _list_replaced_tasks(before: ClusterState, after: ClusterState, stack: StackName) -> list[Task]:
    tasks = []
    for service in list_services(before, stack):
        successor = after.services.get(service.id)
        if successor is not None and successor.value.revision == service.revision:
            continue
        for stored in before.tasks_of(service.id):
            if successor is None or not can_run_in_container(stored.value, successor.value):
                tasks.append(stored.value)
    return tasks


def _build_risk(container: MeasuredContainer) -> Risk:
    files = container.files
    service = container.task.service
    if files.database:
        measurement = f"{service} has the database {files.database} in its container, and not in a volume."
    else:
        measurement = f"{service} has {_list_files(container)} outside volumes ({format_size(files.size_bytes)})."
    fate = f"saved for only {KEPT_DAYS} days" if files.can_be_saved else "DELETED, since its node cannot save them"
    text = (
        f"If approved, {service} goes on WITHOUT ITS FILES outside volumes, which are {fate}. To keep them, copy them "
        "out with 'swarmlet task cp', and mount a volume there. For a cache, mount a tmpfs"
    )
    return Risk(kind=RiskKind.DELETES_FILES, subject=service, text=text, measurement=measurement)


def _describe_saved_files(container: MeasuredContainer) -> str:
    outcome = f"{container.task.service}: leaves {_list_files(container)} behind, outside volumes."
    return f"{outcome} For {KEPT_DAYS} days, {container.format_recovery()} fetches them."


def _list_files(container: MeasuredContainer) -> str:
    return format_name_list(container.files.examples, total_count=container.files.count)
