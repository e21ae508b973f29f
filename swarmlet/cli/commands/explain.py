"""`swarmlet explain`: why a service has as many tasks as it has, where one more would go, why a task is where it is.

`swarmlet inspect`: all that is known of one thing, as JSON, whatever it is; or only the deployed settings, as lines.
"""

import json
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from http import HTTPStatus
from typing import Annotated, TypeVar

import typer
from pydantic import BaseModel

from swarmlet.api.client import ApiClient, ApiError
from swarmlet.api.schema import services as schema
from swarmlet.api.schema.cluster import NodeView
from swarmlet.api.schema.stacks import StackView
from swarmlet.cli.completion import names_of
from swarmlet.cli.connection import connect
from swarmlet.cli.output import age, counted, megabytes, print_document, report, told_programs
from swarmlet.cli.words import NUMBERED, TASK_ID, some_tasks, the_task
from swarmlet.errors import Failed
from swarmlet.model.evidence import TaskSnapshot

CHANGES_SHOWN_MAX = 5
ModelT = TypeVar("ModelT", bound=BaseModel)


def explain(
    target: Annotated[
        str,
        typer.Argument(
            metavar="TASK|STACK.SERVICE",
            help="A task's id, or a service.",
            autocompletion=names_of("services", "tasks"),
        ),
    ],
) -> None:
    """Why a task is where it is, rule by rule; why a service was scaled or not, and where its next task would go."""
    client = connect()
    if TASK_ID.fullmatch(target):
        placement = client.tasks.explain(target)
        report(placement, placement_lines(placement))
        return
    scaling = client.services.scaling(target)
    placement = client.services.explain(target)
    report(ServiceExplanation.of(scaling, placement=placement), _service_lines(client, scaling, placement))


class ServiceExplanation(schema.ScalingView):
    placement: schema.PlacementExplanation
    """Of one more task."""


def _service_lines(
    client: ApiClient, view: schema.ScalingView, placement: schema.PlacementExplanation
) -> Iterator[str]:
    if view.autoscaled:
        yield from scaling_lines(view)
    else:
        declared = client.services.get(view.service)
        yield f"{view.service}: {declared.wanted} tasks as declared ({declared.mode}); it is not autoscaled"
    yield from placement_lines(placement)


def scaling_lines(view: schema.ScalingView) -> list[str]:
    lines = [f"{view.service}: {counted(view.replicas, 'task')}, between {view.replicas_min} and {view.replicas_max}"]
    lines += [f"metric    {proposal.why}" for proposal in view.proposals]
    lines += [f"but       {reason}" for reason in view.reasons]
    outcome = f"now       {view.recommended} recommended, "
    if view.wanted != view.replicas:
        outcome += f"goes from {view.replicas} to {view.wanted}"
    else:
        outcome += f"stays at {view.replicas}"
        if view.changes_at is not None and view.recommended != view.replicas:
            outcome += f", at least for the next {max(0.0, view.changes_at - time.time()):.0f} s"
    lines.append(outcome)
    for change in view.changes[:CHANGES_SHOWN_MAX]:
        lines.append(f"changed   {age(change.at)} ago from {change.before} to {change.after}: {change.why}")
    return lines


def placement_lines(view: schema.PlacementExplanation) -> Iterator[str]:
    if view.task:
        yield f"{view.service}: task {view.task} on {view.node} {view.state}"
        if view.leaves:
            yield f"leaves    {view.leaves}"
    elif view.state:
        yield f"problem   {view.state}"
    what = "placed now, it would go to" if view.task else "one more task would go to"
    for each in view.unplaceable:
        yield f"waiting   {each.count} without a node ({each.reason}){_asking_for(each)}"
    best = next((node for node in view.nodes if node.accepted), None)
    yield f"placement {what} {best.node if best else 'no node'}"
    for rank, node in enumerate(view.nodes, start=1):
        verdict = f"rank {rank}" if node.accepted else "refused"
        here = ", is there" if view.task and node.node_id == view.node_id else ""
        yield f"{node.node} ({verdict}{here})"
        yield from _rules(node)


def _asking_for(tasks: schema.UnplaceableView) -> str:
    said = [f"{tasks.cpus:g} CPUs"] if tasks.cpus else []
    said += [f"{megabytes(tasks.memory_bytes)} of memory"] if tasks.memory_bytes else []
    said += [f"{'all' if count < 0 else count} × {kind}" for kind, count in tasks.devices.items()]
    said += [*tasks.constraints, *([tasks.platform] if tasks.platform else [])]
    return f": each asks for {', '.join(said)}" if said else ""


def _rules(node: schema.NodeVerdictView) -> Iterator[str]:
    """Of a node that refuses, first what it refuses for."""
    ordered = sorted(node.rules, key=lambda rule: not rule.refused)
    width = max((len(rule.rule) for rule in ordered), default=0)
    for rule in ordered:
        yield f"  {rule.rule:{width}}  {_verdict(rule):8}  {rule.text}"


def _verdict(rule: schema.RuleVerdictView) -> str:
    if rule.value is not None:
        return f"{rule.value:g}"
    return "refuses" if rule.refused else "passes"


def trace(
    target: Annotated[
        str,
        typer.Argument(
            metavar="TASK|STACK.SERVICE",
            help="Who connects: a task's id, or a service.",
            autocompletion=names_of("services", "tasks"),
        ),
    ],
    to: Annotated[str, typer.Argument(metavar="NAME[:PORT]", help="Where to, as the task would write it.")],
) -> None:
    """Say step by step what becomes of a task's connection: what the name means, who lets it in, where it ends."""
    client = connect()
    task = some_tasks(client, target)[0]
    found = client.tasks.trace(task.id, to)
    width = max(len(step.what) for step in found.steps)
    report(found, (f"{step.what:{width}}  {step.says}" for step in found.steps))
    if not found.arrives:
        raise Failed("NoWay", f"a connection to {to} does not arrive: mend the last step above")


class NamedObjects(BaseModel):
    """A node and a stack may have the same name."""

    node: NodeView | None = None
    stack: StackView | None = None
    service: schema.ServiceView | None = None
    task: schema.TaskView | None = None
    on_its_node: TaskSnapshot | None = None
    missing: str | None = None
    """Why the task's node has told nothing."""
    declared: dict[str, dict[str, object]] = {}
    """By service: what was deployed, by the keys of a Compose file. Secrets are hidden."""


def inspect(
    target: Annotated[
        str,
        typer.Argument(
            metavar="NODE|STACK|STACK.SERVICE|TASK",
            help="A name, or an id.",
            autocompletion=names_of("stacks", "services", "tasks", "nodes"),
        ),
    ],
    settings: Annotated[
        bool, typer.Option("--settings", help="Only what a stack or a service is deployed with, one setting a line.")
    ] = False,
) -> None:
    """Print all that is known of a node, stack, service or task as JSON; with --settings, what is deployed."""
    client = connect()
    if settings:
        _show_settings(client, target)
        return
    if TASK_ID.fullmatch(target):
        found = NamedObjects(task=client.tasks.get(target))
    elif NUMBERED.fullmatch(target) and _if_there(client.services.get, target) is None:
        found = NamedObjects(task=the_task(client, target))
    elif "." in target:
        service = client.services.get(target)
        found = NamedObjects(service=service, declared=_declared(client, [service]))
    else:
        stack = _if_there(client.stacks.get, target)
        node = _if_there(client.nodes.get, target, is_optional=stack is not None)
        if stack is None and node is None:
            told = f"no node, stack or task is called '{target}'; see 'swarmlet nodes', 'stacks' and 'tasks'"
            raise Failed("NothingCalledSo", told)
        found = NamedObjects(node=node, stack=stack, declared=_declared(client, stack.services if stack else []))
    if found.task is not None:
        try:
            found.on_its_node = client.deaths.snapshot(found.task.id).record
        except ApiError as error:
            found.missing = str(error)
    print_document(found.model_dump(exclude_none=True))


def _show_settings(client: ApiClient, target: str) -> None:
    services = [client.services.get(target)] if "." in target else client.stacks.get(target).services
    declared = _declared(client, services)
    if told_programs(declared):
        return
    for service, fields in declared.items():
        print(service)
        for key, value in fields.items():
            for line in _setting_lines(key, value):
                print("  " + "".join(each if each.isprintable() else repr(each)[1:-1] for each in line))
    plan = f"swarmlet plan {target.partition('.')[0]} FILE"
    print(f"note: the Compose file is not kept. Write one from these; '{plan}' shows what differs", file=sys.stderr)


def _setting_lines(key: str, value: object) -> Iterator[str]:
    if isinstance(value, dict):
        for name, part in value.items():
            if part not in (None, "", [], {}):
                yield from _setting_lines(f"{key}.{name}", part)
    else:
        yield f"{key}: {value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}"


def _if_there(get: Callable[[str], ModelT], name: str, is_optional: bool = False) -> ModelT | None:
    """`is_optional`: None also where the caller may not read it."""
    try:
        return get(name)
    except ApiError as error:
        if error.problem.status == HTTPStatus.NOT_FOUND or (
            is_optional and error.problem.status == HTTPStatus.FORBIDDEN
        ):
            return None
        raise


def _declared(client: ApiClient, services: list[schema.ServiceView]) -> dict[str, dict[str, object]]:
    found = (client.services.declared(each.id) for each in services)
    return {each.id: {key: _unquoted(key, text) for key, text in each.fields.items()} for each in found}


def _unquoted(key: str, text: str) -> object:
    """The API gives lists and mappings as JSON in a text. What users wrote as a text stays one."""
    if text.startswith(("[", "{")) and not key.startswith(("environment.", "labels.", "annotations.")):
        with suppress(ValueError, RecursionError):
            return json.loads(text)
    return text
