"""Print the plan of a change, for `swarmlet plan` and for `--dry-run`."""

import posixpath
import shlex
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

import typer

from swarmlet.api.schema.stacks import PlanView, RiskView, SentPathView, ServicePlanView, TaskPlanView
from swarmlet.api.schema.volume_plans import VolumePlanView
from swarmlet.cli.failures import FAILURE_STATUS
from swarmlet.cli.listing import show_table
from swarmlet.cli.output import (
    format_age,
    format_count,
    format_time,
    is_idle_scheduled_job,
    print_if_machine_readable,
    print_losses,
    print_warnings,
)
from swarmlet.errors import escape_unprintable
from swarmlet.model.bundles import PathKind
from swarmlet.model.images import UNBUILT_DIGEST
from swarmlet.model.quantities import format_name_list, format_size

ACTION_SYMBOLS = {"add": "+", "change": "~", "remove": "-", "unchanged": " "}
VOLUME_ACTIONS = {
    "create": "new and empty{on}",
    "seed": "new{on}, filled from {reason}",
    "attach": "{reason}{on}, as it is",
    "keep": "kept{on}",
    "release": "no longer used, and kept{on}{size} until 'swarmlet volume rm {name}'",
    "move": "moves from {node} to {target}{size}",
    "convert": "is copied to btrfs{where}{size}, which restarts its services once",
    "restore": "gets other content on {target}; the old content{size} {reason}",
    "snapshot": "gets a snapshot{on}{size}",
    "promote": "fails over from {node} to {target}; {loss}",
    "remove": "is DELETED{on}{size}",
    "forget": "is forgotten; its files{on} are not deleted",
    "stay": "cannot leave {node}{size}: {reason}",
    "wait": "is UNAVAILABLE: {reason}",
    "lose": "is LEFT BEHIND{on}{size}: {reason}",
}
"""The message template for each planned volume action. `{on}` is " on NODE" and `{size}` the size, if known."""


def print_plan(view: PlanView) -> PlanView:
    """Print a plan, and exit with 1 if the change would not converge."""
    if not print_if_machine_readable(view):
        print_warnings(*view.warnings)
        print_losses(view.lost)
        _print_plan_table(view)
        for line in format_risks(view.risks):
            print(line)
    # A truncated plan was too long to simulate to its end, so it may still converge.
    if not (view.settled or view.truncated):
        raise typer.Exit(FAILURE_STATUS)
    return view


def format_risks(risks: Iterable[RiskView]) -> Iterator[str]:
    """Format each risk of a deployment, with the id by which it is approved."""
    for risk in risks:
        approval = f"approved by {risk.approved_by}" if risk.approved_by else "needs approval"
        yield escape_unprintable(f"risk {risk.id} ({approval}): {risk.text}")


def format_volume_changes(volumes: Iterable[VolumePlanView], sent_paths: Sequence[SentPathView] = ()) -> Iterator[str]:
    """Format what a change does to each volume, and which relative paths it sends."""
    yield from format_read_only_paths(sent_paths)
    directories = {path.volume: path for path in sent_paths}
    for volume in volumes:
        # The volumes of further replicas and nodes are named `VOLUME~SUFFIX`, and get the same directory.
        declared_name, _, _ = volume.name.partition("~")
        directory = directories.get(declared_name)
        is_new = volume.action == "create"
        template = VOLUME_ACTIONS[volume.action]
        sent_text = ""
        if directory:  # the line also says which files the deploy sends into the volume
            template = "new{on}, {sent}" if is_new else template + "; {sent}"
            sent_text = describe_sent_path(directory, is_new_volume=is_new)

        loss = "no write is lost"
        if since := volume.loses_writes_since:
            loss = f"WRITES SINCE {format_time(since, 'second')} ({format_age(since)} ago) ARE LOST"
        stays = volume.target in ("", volume.node)
        text = template.format(
            sent=sent_text,
            **volume.model_dump(),
            where=f" on {volume.node}" if stays else f" from {volume.node} to {volume.target}",
            on=f" on {volume.node}" if volume.node else "",
            size="" if volume.used_bytes is None else f" (last measured at {format_size(volume.used_bytes)})",
            loss=loss,
        )
        yield escape_unprintable(f"  volume {volume.name}: {text}")
    for path in sent_paths:
        yield from map(escape_unprintable, _format_removed_files(path))


def format_saved_files(sentences: Iterable[str]) -> list[str]:
    """Format what a deploy says about the files outside volumes."""
    return [escape_unprintable(f"  {sentence}") for sentence in sentences]


def _format_removed_files(path: SentPathView) -> Iterator[str]:
    """Format the files that a deploy deletes from a directory's volume, and the files that it lacks but keeps."""
    if path.deleted_count:
        amount = format_count(path.deleted_count, "file")
        names = format_name_list(path.deleted, total_count=path.deleted_count)
        yield f"  {path.path}: DELETES {amount} from the volume: {names}"
    if path.untracked_count:
        names = format_name_list(path.untracked, total_count=path.untracked_count)
        yield f"    Git cannot bring back {path.untracked_count} of them: {names}"
    if path.overwritten_count:
        amount = format_count(path.overwritten_count, "file")
        names = format_name_list(path.overwritten, total_count=path.overwritten_count)
        yield f"  {path.path}: OVERWRITES {amount} that Git cannot bring back: {names}"
    if path.kept_count:
        amount = format_count(path.kept_count, "file")
        names = format_name_list(path.kept, total_count=path.kept_count)
        example = shlex.quote(posixpath.join(path.target, path.kept[0]))
        yield f"  {path.path}: keeps {amount} that another source delivered and this one lacks: {names}"
        yield f"    to remove one: swarmlet run --no-deps --entrypoint rm {path.service} {example}"


def _print_plan_table(view: PlanView) -> None:
    """Print a table of the affected services, then the details of the change, then a summary line."""
    if not view.services:
        for line in format_volume_changes(view.volumes, view.sent_paths):
            print(line)
        prefix = f"dry run: {escape_unprintable(view.summary)}; " if view.summary else ""
        print(f"{prefix}no task would be added or removed")
        return
    # The column `_` has no title, and shows the action as +, ~ or -.
    show_table(
        view.services,
        "_ service=id action tasks image ports where",
        _=lambda service: ACTION_SYMBOLS.get(service.action, "?"),
        tasks=_tasks_text,
        image=lambda service: _mark_unbuilt(service.image),
        ports=lambda service: " ".join(map(str, service.ports)),
        where=lambda service: _format_node_changes(view.tasks, service),
    )

    for line in (
        *_format_service_details(view),
        *_format_relative_mounts(view),
        *format_volume_changes(view.volumes, view.sent_paths),
        *format_saved_files(view.saved_files),
        *view.notes,
        *_format_other_stack_changes(view),
        *_format_required_images(view),
    ):
        print(escape_unprintable(_mark_unbuilt(line)))
    print(_format_summary(view))


def _mark_unbuilt(text: str) -> str:
    """Replace the placeholder digest of an image that the deploy has yet to build with a note."""
    return text.replace(f"@{UNBUILT_DIGEST}", " (to be built)")


def _tasks_text(service: ServicePlanView) -> str:
    """Format a service's task count before and after the change, such as `2 -> 3 of 4, replaced`."""
    if is_idle_scheduled_job(service) and not service.tasks_before:
        return "scheduled"
    if service.action == "add":
        return f"{service.tasks_after}/{service.desired}"
    replaced = ", replaced" if service.replaces_tasks else ""
    shortfall = f" of {service.desired}" if service.tasks_after != service.desired else ""
    return f"{service.tasks_before} -> {service.tasks_after}{shortfall}{replaced}"


def _format_node_changes(tasks: list[TaskPlanView], service: ServicePlanView) -> str:
    """Format the tasks that start and stop on each node, such as `+node1 +2 node2 -node3`."""
    starts: Counter[str] = Counter()
    stops: Counter[str] = Counter()
    for task in tasks:
        if task.service == service.id:
            counts = stops if task.action == "stop" else starts
            counts[task.node] += 1
    additions = [f"+{_count_prefix(number)}{node}" for node, number in sorted(starts.items())]
    removals = [f"-{_count_prefix(number)}{node}" for node, number in sorted(stops.items())]
    return " ".join(additions + removals)


def _count_prefix(number: int) -> str:
    return "" if number == 1 else f"{number} "


def _format_service_details(view: PlanView) -> Iterator[str]:
    """Yield a line for each changed setting, each problem, and each node that cannot accept a task."""
    for service in view.services:
        for field in service.fields:
            before = "(unset)" if field.before is None else field.before
            after = "(unset)" if field.after is None else field.after
            yield f"  {service.id}: {field.key}: {before} -> {after}"
        if service.problem:
            yield f"  {service.id}: problem: {service.problem}"
        for node, why in sorted(service.per_node.items()):
            yield f"    {node}: {why}"


def _format_relative_mounts(view: PlanView) -> Iterator[str]:
    for mount in view.relative_mounts:
        becomes = f"the volume {mount.volume}" if mount.volume else "read-only"
        yield escape_unprintable(f"  {mount.service}: {mount.path} at {mount.target}: {becomes}")


def _format_other_stack_changes(view: PlanView) -> Iterator[str]:
    change_counts = Counter((task.service, task.action, task.node, task.reason) for task in view.other_stacks)
    for (service, action, node, reason), count in change_counts.items():
        verb = "stop" if action == "stop" else "start"
        why = f" ({reason})" if reason else ""
        yield f"  {service}, another stack: {format_count(count, 'task')} would {verb} on {node}{why}"


def _format_required_images(view: PlanView) -> Iterator[str]:
    for image in view.images:
        hint = ""
        if image.pull_policy == "never":
            hint = ": it is never pulled, so it must already be present"
        yield f"  image {image.image} for {', '.join(image.nodes)}{hint}"


def _format_summary(view: PlanView) -> str:
    """Format the plan's last line, such as `shop: services: 1 to change; tasks: 2 replaced`."""
    service_actions = Counter(service.action for service in view.services)
    caveat = ""
    if view.truncated:
        caveat = "; only the first steps are shown, the rollout is too long to simulate"
    elif not view.settled:
        caveat = "; it would not converge to the desired state"
    prefix = f"{view.stack}: " if view.stack else ""
    if not view.changes:
        return f"{prefix}nothing to do{caveat}"

    service_counts = []
    for action in ACTION_SYMBOLS:
        if service_actions[action]:
            outcome = "unchanged" if action == "unchanged" else f"to {action}"
            service_counts.append(f"{service_actions[action]} {outcome}")

    task_actions = Counter(task.action for task in view.tasks)
    task_counts = []
    for action, participle in (("create", "created"), ("replace", "replaced"), ("stop", "stopped")):
        if task_actions[action]:
            task_counts.append(f"{task_actions[action]} {participle}")
    return f"{prefix}services: {', '.join(service_counts)}; tasks: {', '.join(task_counts) or 'none'}{caveat}"


def is_simply_unchanged(path: SentPathView) -> bool:
    """Return whether a directory is as it was sent, and none of its files is left out."""
    return bool(path.file_count) and not (path.is_changed or path.problem or path.is_adopted or path.database)


def describe_sent_path(path: SentPathView, *, is_new_volume: bool) -> str:
    """Describe which files of a local directory the deploy copies into its volume, to end a line about the volume."""
    amount = f"{path.path} ({format_count(path.file_count, 'file')}, {format_size(path.size_bytes)})"
    if path.problem:
        return f"gets nothing from {path.path}, which {path.problem}"
    if path.is_adopted:
        return f"belongs to its services, and gets only the files of {path.path} that Git has"
    if not path.file_count and (is_new_volume or not path.is_changed):
        lack = "does not exist" if path.kind is PathKind.MISSING else "has no files"
        return f"{'EMPTY' if is_new_volume else 'gets nothing'}, because {path.path} {lack} here"
    if is_new_volume:
        return f"filled from {amount}"
    text = f"gets the changes in {amount}" if path.is_changed else f"{path.path} is as it was sent"
    if path.database:
        text += f"; databases such as {posixpath.join(path.path, path.database)} are sent only to a new volume"
    return text


def format_read_only_paths(paths: Iterable[SentPathView]) -> Iterator[str]:
    """Format the read-only paths that have changed."""
    for path in paths:
        is_read_only = not path.volume  # a writable path is copied into a volume
        if not (path.is_changed and is_read_only):
            continue
        amount = f"{format_count(path.file_count, 'file')}, {format_size(path.size_bytes)}"
        yield escape_unprintable(f"  {path.path}: sent read-only ({amount})")
