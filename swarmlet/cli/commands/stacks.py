"""Stacks: what there are, deploying and removing one, and what would come of a change without making it.

`plan`, and `--dry-run` of other commands, end with status 1 where the change would be refused or the services would not
become as declared. With `--detailed-exitcode` it is 2 where a deploy would change something.
"""

import sys
from collections import Counter
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from swarmlet.api.schema.stacks import PlanView, ServicePlanView, TaskPlanView
from swarmlet.cli.completion import names_of
from swarmlet.cli.compose_files import FilesOption, ProfilesOption, chosen_files, read_compose_files, sealed_request
from swarmlet.cli.connection import connect
from swarmlet.cli.entry import FAILURE_STATUS
from swarmlet.cli.listing import listing, show_table
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import (
    ProgressLines,
    age,
    counted,
    is_scheduled,
    report,
    told_programs,
)
from swarmlet.cli.waiting import (
    TIMEOUT_S,
    DetachOption,
    TimeoutOption,
    diagnosed_on_failure,
    wait_converged,
    wait_removed,
)
from swarmlet.errors import one_line
from swarmlet.workloads.compose import Unbuilt

CHANGES_STATUS = 2
MARKS = {"add": "+", "change": "~", "remove": "-", "unchanged": " "}

StackArgument = Annotated[
    str, typer.Argument(metavar="STACK", help="The stack's name.", autocompletion=names_of("stacks"))
]
ComposeArgument = Annotated[Path | None, typer.Argument(metavar="COMPOSE_FILE", help="The Compose file.")]
UnbuiltOption = Annotated[
    Unbuilt, typer.Option("--unbuilt", help="Services with `build` and no `image`: are their images there?")
]


def deploy(
    stack: StackArgument,
    compose: ComposeArgument = None,
    files: FilesOption = None,
    profile: ProfilesOption = None,
    unbuilt: UnbuiltOption = Unbuilt.REFUSE,
    detach: DetachOption = False,
    timeout: TimeoutOption = TIMEOUT_S,
    _dry_run: DryRunOption = False,
) -> None:
    """Create or update a stack from Compose files, and wait until it is ready. Only what differs is changed."""
    client = connect()
    given = read_compose_files(chosen_files(compose, files), profile or [], unbuilt, stack=stack)
    request = sealed_request(client, stack, given)
    progress = ProgressLines()
    reply = client.stacks.deploy(stack, request)
    for warning in reply.warnings:
        print(f"warning: {warning}", file=sys.stderr)
    changes = [*reply.changed, *(f"the certificate of {host}" for host in reply.imported)]
    changed = f"changed: {', '.join(changes)}" if changes else "nothing changed"
    if detach:
        report(reply, f"{stack}: committed, {changed}")
        return
    poll = partial(client.latest.stacks.get, stack)
    with diagnosed_on_failure(client, stack):
        view = wait_converged(poll, timeout, progress, reply.revisions)
    report(view, f"{stack}: healthy after {progress.passed_s:.1f} s, {changed}")


def remove(
    stack: StackArgument,
    detach: DetachOption = False,
    timeout: Annotated[
        float | None, typer.Option("--timeout", help="Seconds to wait; else as long as the tasks' grace periods allow.")
    ] = None,
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Remove a stack and wait until none of its tasks is left. Named volumes stay."""
    confirm(f"Remove the stack {stack} and stop all its tasks?", yes)
    client, progress = connect(), ProgressLines()
    reply = client.stacks.remove(stack)
    if not detach:
        wait_removed(client, stack, timeout, progress)
    report(reply, f"{stack}: removed")


@listing
def stacks() -> None:
    """The deployed stacks."""
    show_table(
        connect().stacks.list(),
        "name state services deployed=deployed_at | revision",
        empty="no stack is deployed: 'swarmlet deploy STACK compose.yaml' makes one",
        services=lambda stack: len(stack.services),
        deployed=lambda stack: age(stack.deployed_at),
    )


def plan(
    stack: StackArgument,
    compose: ComposeArgument = None,
    files: FilesOption = None,
    profile: ProfilesOption = None,
    unbuilt: UnbuiltOption = Unbuilt.REFUSE,
    detailed_exitcode: Annotated[
        bool, typer.Option("--detailed-exitcode", help="Exit with 2 where a deploy would change something.")
    ] = False,
) -> None:
    """Show what `deploy` with the same files would do: services, tasks, nodes, images, and what is in the way."""
    client = connect()
    given = read_compose_files(chosen_files(compose, files), profile or [], unbuilt, stack=stack)
    request = sealed_request(client, stack, given)
    view = tell(client.stacks.plan(stack, request))
    if detailed_exitcode and view.changes:
        raise typer.Exit(CHANGES_STATUS)


def tell(view: PlanView) -> PlanView:
    """Ends the command where what is asked for would not come about."""
    if not told_programs(view):
        for warning in view.warnings:
            print(f"warning: {warning}", file=sys.stderr)
        _show(view)
    if not (view.settled or view.cut_short):
        raise typer.Exit(FAILURE_STATUS)
    return view


def _show(view: PlanView) -> None:
    if not view.services:
        said = f"dry run: {one_line(view.summary)}; " if view.summary else ""
        print(f"{said}no task would be added or removed")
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
    """`+node1 +2 node2 -node3`: what starts and what stops on each node."""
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
        for each in service.fields:
            before, after = ("(unset)" if value is None else value for value in (each.before, each.after))
            yield f"  {service.id}: {each.key}: {before} -> {after}"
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
    for each in view.images:
        hint = ""
        if each.unbuilt:
            hint = ": somebody has to build it"
        elif each.pull_policy == "never":
            hint = ": it is never pulled, so it has to be there"
        yield f"  image {each.image} for {', '.join(each.nodes)}{hint}"


def _verdict(view: PlanView) -> str:
    actions = Counter(service.action for service in view.services)
    ending = "" if view.settled else "; it would not become as declared"
    ending = "; this is how it begins, the rest takes too many steps to be foreseen" if view.cut_short else ending
    what = f"{view.stack}: " if view.stack else ""
    if not view.changes:
        return f"{what}nothing to do{ending}"
    said = ", ".join(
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
    return f"{what}services: {said}; tasks: {tasks or 'none'}{ending}"
