"""What the three tables of `top` hold, and which rows pass what the user types. It does no I/O."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter

from pydantic import BaseModel

from swarmlet.api.schema.cluster import NodeView
from swarmlet.api.schema.services import ServiceView, TaskView
from swarmlet.cli.output import megabytes
from swarmlet.cli.selection import CONDITION, RowFilter, RowSelection, TableColumn

NEAR_LIMIT = 0.8
"""Of a limit. A throttled task averages a little less than all of it."""
KINDS = TASKS, SERVICES, NODES = "tasks", "services", "nodes"


class TopRow(BaseModel):
    id: str
    """What other commands call it."""
    name: str
    state: str
    problem: str
    service: str = ""
    node: str = ""
    ready: str = ""
    restarts: int = 0
    cpu: float | None = None
    """Processors that its tasks use; None while none is measured."""
    memory: int | None = None
    """In bytes."""
    capacity: str = ""


_CELLS: dict[str, Callable[[TopRow], str]] = {
    "cpu": lambda row: "-" if row.cpu is None else f"{row.cpu:.2f}",
    "memory": lambda row: megabytes(row.memory),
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
    for task in tasks:
        name, state = f"{task.service}.{task.slot}", task.health if task.health == "unhealthy" else task.phase
        problem = "; ".join(filter(None, (task.verdict, task.message, limits_in_reach(task))))
        row = TopRow(id=task.id, name=name, state=state, problem=problem, service=task.service, node=task.node)
        yield _with_usage(row, [task])


def limits_in_reach(task: TaskView) -> str:
    """A small figure looks idle, though it may be all that the task is allowed."""
    near = []
    if task.cpus_limit and (task.cpus_used or 0) >= NEAR_LIMIT * task.cpus_limit:
        near.append(f"near its CPU limit of {task.cpus_limit:g}")
    if task.memory_limit_bytes and (task.memory_used_bytes or 0) >= NEAR_LIMIT * task.memory_limit_bytes:
        near.append(f"near its memory limit of {megabytes(task.memory_limit_bytes)}")
    return "; ".join(near)


def service_rows(services: Sequence[ServiceView], tasks: Sequence[TaskView]) -> Iterator[TopRow]:
    tasks_of = _grouped(tasks, attrgetter("service"))
    for each in services:
        ready = f"{each.ready}/{each.wanted}"
        row = TopRow(id=each.id, name=each.id, state=each.state, problem=each.problem, service=each.id, ready=ready)
        yield _with_usage(row, tasks_of[each.id])


def node_rows(nodes: Sequence[NodeView], tasks: Sequence[TaskView]) -> Iterator[TopRow]:
    tasks_on = _grouped(tasks, attrgetter("node_id"))
    for each in nodes:
        problem, capacity = "; ".join(each.problems), f"{each.cpus:g} CPUs, {each.memory_bytes / 1024**3:.1f} GiB"
        row = TopRow(
            id=each.id, name=each.name, state=each.liveness, problem=problem, node=each.name, capacity=capacity
        )
        yield _with_usage(row, tasks_on[each.id])


def filter_for(target: str | None, node: str | None, found: Sequence[TaskView]) -> str:
    """What a user would type for the command's arguments. `found`: the tasks that they name now."""
    words = [f"node={found[0].node if found else node}"] if node else []
    if target:
        target = next((f"{task.service}.{task.slot}" for task in found if task.id == target), target)
        words.append(f"name={target},{target}.*")
    return " ".join(words)


def chosen(rows: Sequence[TopRow], columns: Sequence[TableColumn], typed: str, sort: str) -> list[TopRow]:
    """Each typed word is a condition of `--filter`, or else a text that some cell has. Raises `Failed`."""
    filters = [RowFilter.parse(word) for word in typed.split() if CONDITION.fullmatch(word)]
    texts = [word.lower() for word in typed.split() if not CONDITION.fullmatch(word)]
    found = [row for row in rows if all(any(text in each.cell(row).lower() for each in columns) for text in texts)]
    return RowSelection(filters, [sort, "name"]).of(found, columns)


def _grouped(tasks: Sequence[TaskView], key: Callable[[TaskView], str]) -> dict[str, list[TaskView]]:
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
