"""Find the tasks that an argument names: a stack, a service, a replica or a task ID."""

import re
from contextlib import suppress

from swarmlet.api.common_endpoints import GET_TASK, LIST_SERVICES, LIST_STACKS, LIST_TASKS, TasksQuery
from swarmlet.api.schema.services import TaskView
from swarmlet.client import ApiClient, ApiError
from swarmlet.errors import ActionFailed

TASK_ID = re.compile(r"[0-9a-f]{12}")
REPLICA_NAME = re.compile(r"(?P<service>[^.]+\..+)\.(?P<number>[0-9]+)")


def no_such_tasks_error(target: str) -> ActionFailed:
    """Create the error for a target that matches no task."""
    message = f"no task found for '{target}'; see 'swarmlet service ls' and 'swarmlet ps --all'"
    return ActionFailed("NoSuchTasks", message)


def is_task_name(client: ApiClient, target: str) -> bool:
    """Return whether a target names a task or a replica, and not a stack or a service whose name looks like one."""
    if TASK_ID.fullmatch(target):
        return target not in {stack.name for stack in client.call(LIST_STACKS)}
    if REPLICA_NAME.fullmatch(target):
        return target not in {service.id for service in client.call(LIST_SERVICES)}
    return False


def require_tasks(client: ApiClient, target: str) -> list[TaskView]:
    """Return the tasks that a target matches. Raises `ActionFailed` if there are none."""
    tasks = list_target_tasks(client, target)
    if not tasks:
        raise no_such_tasks_error(target)
    return tasks


def require_single_task(client: ApiClient, target: str) -> TaskView:
    """Return the only task that a target matches. Raises `ActionFailed` if there are none or several."""
    tasks = require_tasks(client, target)
    if len(tasks) > 1:
        message = f"'{target}' has {len(tasks)} tasks: specify one, such as {tasks[0].service}.{tasks[0].slot}"
        raise ActionFailed("SeveralTasks", f"{message} or {tasks[0].id}")
    return tasks[0]


def list_target_tasks(
    client: ApiClient, target: str | None, *, node: str | None = None, everything: bool = False, latest: bool = False
) -> list[TaskView]:
    """List the tasks that a target matches and that should be running.

    `target` is STACK, STACK.SERVICE, STACK.SERVICE.NUMBER or a task ID; None matches all tasks. `everything` includes
    stopping and stopped tasks. With `latest`, the read sees all acknowledged writes, which needs a leader.
    """
    client = client.latest if latest else client

    def list_tasks(stack: str | None, service: str | None) -> list[TaskView]:
        return client.call(LIST_TASKS, query=TasksQuery(stack=stack, service=service, node=node, all=everything))

    if target is not None and TASK_ID.fullmatch(target):
        try:
            return [client.call(GET_TASK, target)]
        except ApiError as task_error:
            # A stack's name may look like a task ID. If there is no such stack either, report the error about the task.
            try:
                return list_tasks(target, None)
            except ApiError:
                raise task_error from None
    if target is None or "." not in target:
        return list_tasks(target, None)
    if (numbered := REPLICA_NAME.fullmatch(target)) is not None:
        # A service's name may itself end in a number. This lookup then fails, and the full name is tried.
        with suppress(ApiError):
            replicas = [task for task in list_tasks(None, numbered["service"]) if str(task.slot) == numbered["number"]]
            if not replicas:
                raise no_such_tasks_error(target)  # not an `ApiError`, so it reaches the caller
            return replicas
    return list_tasks(None, target)
