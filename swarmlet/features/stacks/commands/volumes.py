"""`swarmlet volume ls` and `prune`. They default to the directory's stack, which the volumes feature does not know."""

from typing import Annotated

import typer

from swarmlet.api.queries import StackQuery
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import ForceOption
from swarmlet.cli.options import DRY_RUN, DryRunOption, YesOption
from swarmlet.cli.output import format_age, format_count, format_time, print_result
from swarmlet.features.projects.commands.default_stack import AllStacksOption, StackFilterArgument, choose_listed_target
from swarmlet.features.projects.commands.names import may_be_project, require_project
from swarmlet.features.volumes.commands.operations import (
    remove_volumes,
)
from swarmlet.features.volumes.endpoints import (
    LIST_VOLUMES,
)
from swarmlet.features.volumes.schema import (
    VolumeCopyView,
    VolumeView,
)
from swarmlet.model.quantities import format_size

app = typer.Typer()


@app.command("ls")
@listing_command
def list_volumes(
    stack: StackFilterArgument = None,
    all_stacks: AllStacksOption = False,
    snapshots: Annotated[bool, typer.Option("--snapshots", help="List the volumes' snapshots instead.")] = False,
) -> None:
    """List volumes or their snapshots."""
    client = connect()
    stack = choose_listed_target(client, stack, all_stacks, has_rows_without_stack=True)
    volumes = client.call(LIST_VOLUMES, query=StackQuery(stack=stack))
    # A column is `TITLE` or `TITLE=FIELD`. `-o name` prints the one with `*`, and `-o wide` adds those after `|`.
    if snapshots:
        all_snapshots = []
        for volume in volumes:
            all_snapshots += volume.snapshots
        show_table(
            all_snapshots,
            "volume *name node created=created_at | epoch",
            empty="there is no snapshot: run 'swarmlet volume snapshot VOLUME'",
            created=lambda snapshot: format_time(snapshot.created_at),
        )
        return
    show_table(
        volumes,
        "name stack class=volume_class state node size=used_bytes replicas backup used_by problems "
        "| epoch created=created_at path id",
        empty="there is no volume: deploy a stack that has one, or run 'swarmlet volume import'",
        size=lambda volume: "-" if volume.used_bytes is None else format_size(volume.used_bytes),
        replicas=_format_replicas,
        backup=lambda volume: format_age(volume.last_backup.created_at) if volume.last_backup else "-",
        used_by=lambda volume: ", ".join(volume.used_by),
        problems=_format_problems,
        created=lambda volume: format_age(volume.created_at),
    )


def _format_replicas(volume: VolumeView) -> str:
    replicas = []
    for copy in volume.copies:
        if copy.lag_s is not None:
            replicas.append(f"{copy.node} ({_describe_replica(copy)})")
    return ", ".join(replicas)


def _describe_replica(copy: VolumeCopyView) -> str:
    if not copy.is_available:
        return "down"
    if copy.is_in_sync:
        return "in sync"
    lag = f"{copy.lag_s:.0f} s"
    return lag if copy.is_in_sync is None else f"not in sync, {lag}"


def _format_problems(volume: VolumeView) -> str:
    running = [volume.operation.progress] if volume.operation and not volume.operation.is_finished else []
    return "; ".join([*running, *volume.problems])


@app.command()
def prune(
    stack: StackFilterArgument = None,
    all_stacks: AllStacksOption = False,
    force: ForceOption = False,
    _dry_run: DryRunOption = False,
    yes: YesOption = False,
) -> None:
    """Delete all volumes that no service, job or task refers to.

    Keeps the volumes of services that are scaled to 0, external volumes, host paths and network shares.
    """
    # A project that is not deployed, or whose files are invalid, must not widen this to all stacks.
    if not (stack or all_stacks) and may_be_project():
        stack = require_project("name a stack, pass --all-stacks")
    client = connect()
    volumes = client.latest.call(LIST_VOLUMES, query=StackQuery(stack=stack))
    unused = [volume for volume in volumes if volume.is_prunable]
    count = format_count(len(unused), "unused volume")
    if not unused:
        print_result(unused, f"dry run: {count} would be removed" if DRY_RUN.get() else f"{count} removed")
        return
    removals = remove_volumes(client, unused, f"Permanently remove {count}?", yes=yes, force=force, prune=True)
    print_result(removals, f"{count} removed")
