"""Print the plan of a change, for `swarmlet plan` and for `--dry-run`."""

import sys
from collections import Counter
from collections.abc import Iterator

import typer

from swarmlet.api.schema.stacks import PlanView, ServicePlanView, TaskPlanView
from swarmlet.cli.failures import FAILURE_STATUS
from swarmlet.cli.listing import show_table
from swarmlet.cli.output import counted, is_scheduled, told_programs
from swarmlet.errors import one_line

MARKS = {"add": "+", "change": "~", "remove": "-", "unchanged": " "}


def print_plan(view: PlanView) -> PlanView:
    """Print a plan, and exit with 1 if the change would not converge."""
    if not told_programs(view):
        for warning in view.warnings:
            print(f"warning: {warning}", file=sys.stderr)
        _show(view)
    if not (view.settled or view.cut_short):
        raise typer.Exit(FAILURE_STATUS)
    return view


def _show(view: PlanView) -> None:
    if not view.services:
        prefix = f"dry run: {one_line(view.summary)}; " if view.summary else ""
        print(f"{prefix}no task would be added or removed")
        return
    show_table(
        view.services,
        "_ service=id action tasks image ports where",
        _=lambda service: MARKS.get(service.action, "?"),
        tasks=_tasks_text,
        ports=lambda service: " ".join(map(str, service.ports)),
        where=lambda service: _where(view.tasks, service),
    )
    for line in (*_details(view), *_others(view), *_images(view)):
        print(line)
    print(_verdict(view))


def _tasks_text(service: ServicePlanView) -> str:
    if is_scheduled(service) and not service.tasks_before:
        return "scheduled"
    if service.action == "add":
        return f"{service.tasks_after}/{service.wanted}"
    replaced = ", replaced" if service.replaces_tasks else ""
    short = f" of {service.wanted}" if service.tasks_after != service.wanted else ""
    return f"{service.tasks_before} -> {service.tasks_after}{short}{replaced}"


def _where(tasks: list[TaskPlanView], service: ServicePlanView) -> str:
    """Format the tasks that start and stop on each node, such as `+node1 +2 node2 -node3`."""
    starts: Counter[str] = Counter()
    stops: Counter[str] = Counter()
    for task in tasks:
        if task.service == service.id:
            (stops if task.action == "stop" else starts)[task.node] += 1
    words = [f"+{_count(number)}{node}" for node, number in sorted(starts.items())]
    return " ".join([*words, *(f"-{_count(number)}{node}" for node, number in sorted(stops.items()))])


def _count(number: int) -> str:
    return "" if number == 1 else f"{number} "


def _details(view: PlanView) -> Iterator[str]:
    for service in view.services:
        for field in service.fields:
            before, after = ("(unset)" if value is None else value for value in (field.before, field.after))
            yield f"  {service.id}: {field.key}: {before} -> {after}"
        if service.problem:
            yield f"  {service.id}: problem: {service.problem}"
        for node, why in sorted(service.per_node.items()):
            yield f"    {node}: {why}"


def _others(view: PlanView) -> Iterator[str]:
    moved = Counter((task.service, task.action, task.node, task.reason) for task in view.elsewhere)
    for (service, action, node, reason), count in moved.items():
        does, why = "stop" if action == "stop" else "start", f" ({reason})" if reason else ""
        yield f"  {service}, another stack: {counted(count, 'task')} would {does} on {node}{why}"


def _images(view: PlanView) -> Iterator[str]:
    for image in view.images:
        hint = ""
        if image.unbuilt:
            hint = ": somebody has to build it"
        elif image.pull_policy == "never":
            hint = ": it is never pulled, so it has to be there"
        yield f"  image {image.image} for {', '.join(image.nodes)}{hint}"


def _verdict(view: PlanView) -> str:
    actions = Counter(service.action for service in view.services)
    ending = "" if view.settled else "; it would not become as declared"
    ending = "; this is how it begins, the rest takes too many steps to be foreseen" if view.cut_short else ending
    prefix = f"{view.stack}: " if view.stack else ""
    if not view.changes:
        return f"{prefix}nothing to do{ending}"
    services = ", ".join(
        f"{actions[action]} to {action}" if action != "unchanged" else f"{actions[action]} unchanged"
        for action in MARKS
        if actions[action]
    )
    moves = Counter(task.action for task in view.tasks)
    tasks = ", ".join(
        f"{moves[action]} {word}"
        for action, word in (("create", "created"), ("replace", "replaced"), ("stop", "stopped"))
        if moves[action]
    )
    return f"{prefix}services: {services}; tasks: {tasks or 'none'}{ending}"
