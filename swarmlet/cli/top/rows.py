"""Build and filter the rows of the task, service and node tables of `swarmlet top`. No I/O."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter

from pydantic import BaseModel

from swarmlet.api.schema.cluster import NodeView
from swarmlet.api.schema.services import ServiceView, TaskView
from swarmlet.cli.output import format_mib
from swarmlet.cli.selection import CONDITION, RowFilter, RowSelection, TableColumn

NEAR_LIMIT_FRACTION = 0.8
"""The fraction of a resource limit that triggers a warning. A throttled task averages slightly below its limit."""
KINDS = TASKS, SERVICES, NODES = "tasks", "services", "nodes"


class TopRow(BaseModel):
    """A task, service or node as one table row of `swarmlet top`."""

    id: str
    """The ID to pass to other commands."""
    name: str
    state: str
    problem: str
    service: str = ""
    node: str = ""
    ready: str = ""
    restarts: int = 0
    cpu: float | None = None
    """CPUs used by the row's tasks; None until one has been measured."""
    memory: int | None = None
    """Memory used by the row's tasks, in bytes."""
    capacity: str = ""


_CELLS: dict[str, Callable[[TopRow], str]] = {
    "cpu": lambda row: "-" if row.cpu is None else f"{row.cpu:.2f}",
    "memory": lambda row: format_mib(row.memory),
}
COLUMNS = {
    kind: [TableColumn(title, title, _CELLS.get(title)) for title in titles.split()]
    for kind, titles in {
        TASKS: "name cpu memory restarts state node problem",
        SERVICES: "name cpu memory restarts state ready problem",
        NODES: "name cpu memory restarts state capacity problem",
    }.items()
}


def task_rows(tasks: Sequence[TaskView]) -> Iterator[TopRow]:
    """Yield one table row per task."""
    for task in tasks:
        name, state = f"{task.service}.{task.slot}", task.health if task.health == "unhealthy" else task.phase
        problem = "; ".join(filter(None, (task.verdict, task.message, format_limit_warnings(task))))
        row = TopRow(id=task.id, name=name, state=state, problem=problem, service=task.service, node=task.node)
        yield _with_usage(row, [task])


def format_limit_warnings(task: TaskView) -> str:
    """Return a warning if a task is near its CPU or memory limit, or else an empty string.

    Low usage looks idle even when it is all that the task is allowed.
    """
    near = []
    if task.cpus_limit and (task.cpus_used or 0) >= NEAR_LIMIT_FRACTION * task.cpus_limit:
        near.append(f"near its CPU limit of {task.cpus_limit:g}")
    if task.memory_limit_bytes and (task.memory_used_bytes or 0) >= NEAR_LIMIT_FRACTION * task.memory_limit_bytes:
        near.append(f"near its memory limit of {format_mib(task.memory_limit_bytes)}")
    return "; ".join(near)


def service_rows(services: Sequence[ServiceView], tasks: Sequence[TaskView]) -> Iterator[TopRow]:
    """Yield one table row per service, with the total usage of its tasks."""
    tasks_of = _group_tasks(tasks, attrgetter("service"))
    for service in services:
        ready = f"{service.ready}/{service.wanted}"
        row = TopRow(
            id=service.id,
            name=service.id,
            state=service.state,
            problem=service.problem,
            service=service.id,
            ready=ready,
        )
        yield _with_usage(row, tasks_of[service.id])


def node_rows(nodes: Sequence[NodeView], tasks: Sequence[TaskView]) -> Iterator[TopRow]:
    """Yield one table row per node, with the total usage of its tasks."""
    tasks_on = _group_tasks(tasks, attrgetter("node_id"))
    for node in nodes:
        problem, capacity = "; ".join(node.problems), f"{node.cpus:g} CPUs, {node.memory_bytes / 1024**3:.1f} GiB"
        row = TopRow(
            id=node.id, name=node.name, state=node.liveness, problem=problem, node=node.name, capacity=capacity
        )
        yield _with_usage(row, tasks_on[node.id])


def build_initial_filter(target: str | None, node: str | None, found: Sequence[TaskView]) -> str:
    """Translate the command's arguments into the initial filter text. `found` holds the tasks they match."""
    words = [f"node={found[0].node if found else node}"] if node else []
    if target:
        target = next((f"{task.service}.{task.slot}" for task in found if task.id == target), target)
        words.append(f"name={target},{target}.*")
    return " ".join(words)


def filter_and_sort_rows(rows: Sequence[TopRow], columns: Sequence[TableColumn], typed: str, sort: str) -> list[TopRow]:
    """Filter and sort rows.

    Each word of `typed` is a `--filter` condition, or else text that some cell must contain. Raises `ActionFailed` for
    an invalid condition.
    """
    filters = [RowFilter.parse(word) for word in typed.split() if CONDITION.fullmatch(word)]
    texts = [word.lower() for word in typed.split() if not CONDITION.fullmatch(word)]
    matching = [
        row for row in rows if all(any(text in column.cell(row).lower() for column in columns) for text in texts)
    ]
    return RowSelection(filters, [sort, "name"]).apply(matching, columns)


def _group_tasks(tasks: Sequence[TaskView], key: Callable[[TaskView], str]) -> dict[str, list[TaskView]]:
    groups = defaultdict(list)
    for task in tasks:
        groups[key(task)].append(task)
    return groups


def _with_usage(row: TopRow, tasks: Sequence[TaskView]) -> TopRow:
    row.restarts = sum(task.restarts for task in tasks)
    if measured := [task for task in tasks if task.cpus_used is not None]:
        row.cpu = sum(task.cpus_used or 0 for task in measured)
        row.memory = sum(task.memory_used_bytes or 0 for task in measured)
    return row
