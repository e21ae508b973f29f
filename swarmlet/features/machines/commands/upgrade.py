"""`swarmlet cluster upgrade`: upgrade all nodes, one at a time."""

import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from swarmlet.cli.arguments import parse_duration_s, translate_validation_errors
from swarmlet.cli.connection import connect
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import (
    ProgressPrinter,
    heartbeat,
    is_machine_readable,
    print_if_machine_readable,
    print_result,
    print_text,
)
from swarmlet.cli.waiting import DetachOption, poll_until_timeout
from swarmlet.client import ApiClient, ApiError
from swarmlet.client.errors import is_transient_error
from swarmlet.errors import ActionFailed, SwarmletError
from swarmlet.features.machines.endpoints import ABORT_UPGRADE, GET_RELEASES, GET_UPGRADE, PLAN_UPGRADE, START_UPGRADE
from swarmlet.model.releases.upgrades import UpgradeState

if TYPE_CHECKING:
    from swarmlet.features.machines.release import Release
    from swarmlet.features.machines.schema.upgrades import UpgradeNodeView, UpgradeView

POLL_PAUSE_S = 0.8
MIGRATION_WAIT_S = 600.0
RESTARTING = "restarting all agents"
app = typer.Typer()


@app.command()
def upgrade(
    release: Annotated[
        Path | None, typer.Option(exists=True, dir_okay=False, help="A release archive.", show_default="this CLI's")
    ] = None,
    settle: Annotated[str, typer.Option(metavar="DURATION", help="How long each node must stay healthy.")] = "15s",
    health_timeout: Annotated[
        str, typer.Option(metavar="DURATION", help="How long each node may take to become healthy.")
    ] = "2m",
    status: Annotated[bool, typer.Option("--status", help="Show the latest upgrade instead.")] = False,
    abort: Annotated[bool, typer.Option("--abort", help="Roll back the upgrade, or dismiss a failed one.")] = False,
    detach: DetachOption = False,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Upgrade all nodes, one at a time, and roll back if one fails.

    Tasks keep running. The cluster drives the upgrade, so it continues if this command is interrupted.
    """
    from swarmlet.features.machines.release.upload import upload_release
    from swarmlet.features.machines.schema.upgrades import UpgradeRequest

    if [status, abort, release is not None].count(True) > 1:
        raise ActionFailed("ConflictingOptions", "--release, --status and --abort are mutually exclusive")
    client = connect()
    view = client.call(GET_UPGRADE)
    needs_migration = False
    if status or (abort and dry_run):
        view = _verify_success(client, view)
        print_result(view, _describe(view))
        return
    if abort:
        # Dismissing an upgrade that has ended restarts nothing, so it needs no confirmation.
        confirm("Roll the upgrade back?", yes or not view.is_active)
        view = client.call(ABORT_UPGRADE)
    elif view.is_active:
        raise ActionFailed("UpgradeInProgress", f"{_describe(view)}; wait for it, or pass --abort")
    else:
        with translate_validation_errors():
            limits = {"settle_s": parse_duration_s(settle), "health_timeout_s": parse_duration_s(health_timeout)}
            # Validate the options before the slow build. The real digest replaces this placeholder afterwards.
            request = UpgradeRequest(digest="0" * 64, **limits)
        needs_migration = _check_migration(client)
        archive = _plan(client, release, dry_run)
        if needs_migration and not is_machine_readable():
            print_text("Then all agents restart together to migrate the data, which cannot be undone afterwards.")
        if dry_run:
            return
        confirm(f"Upgrade the cluster to {archive.id}?", yes)
        with heartbeat("storing the release in the cluster"):
            upload_release(client, archive)
        view = client.call(START_UPGRADE, body=request.model_copy(update={"digest": archive.digest}))
    if not detach:
        view = _follow(client, view)
        if needs_migration and not view.problem:
            view = _follow_migration(client, view)
    if view.problem and not abort:  # with --abort, a rolled back or failed upgrade is the expected result
        raise ActionFailed("UpgradeFailed", view.problem)
    print_result(view, _describe(view))


def _check_migration(client: ApiClient) -> bool:
    """Return whether the cluster's data needs a migration. Raises `MigrationRefused` if it cannot have one."""
    from swarmlet.migrations.directory import MigrationRefused
    from swarmlet.migrations.v1 import running

    if not running.is_running(client):
        return False
    if obstacles := running.list_obstacles(client):
        raise MigrationRefused(obstacles)
    return True


def _plan(client: ApiClient, file: Path | None, dry_run: bool) -> "Release":
    """Read or build the release, and print the steps. Raises `ActionFailed` if a node cannot be upgraded."""
    from swarmlet.features.machines.release import Target, build_release, read_release

    plan = client.call(PLAN_UPGRADE)
    current = client.call(GET_RELEASES).current
    obstacles = [f"{node.name}: {node.obstacle}" for node in plan.nodes if node.obstacle]
    if obstacles:
        raise ActionFailed("CannotUpgrade", f"nothing was changed: {'; '.join(obstacles)}")

    targets = {node.target for node in plan.nodes if node.target}
    if current:
        # Pools may still create machines for a target that no node has now.
        targets |= set(current.targets)
    with heartbeat("preparing the release"):
        archive = read_release(file) if file else build_release(Target(*target) for target in targets)

    if dry_run:
        print_if_machine_readable(plan)
    if not is_machine_readable():
        for node in plan.nodes:
            change = "is up to date" if node.release == archive.id else f"{node.release} -> {archive.id}"
            print_text(f"{node.name} ({'voter' if node.is_voter else 'worker'}): {change}")
        if sum(node.is_voter for node in plan.nodes) < 3:
            print("With fewer than three voters, the cluster accepts no changes while one restarts.")
    return archive


def _follow(client: ApiClient, started: "UpgradeView") -> "UpgradeView":
    """Print an upgrade's progress until it ends, and return its final state."""
    progress = ProgressPrinter()
    for view in poll_until_timeout(partial(client.call, GET_UPGRADE), None, progress):
        if view.id != started.id:
            raise ActionFailed("UpgradeReplaced", "this upgrade was dismissed or followed by another: pass --status")
        if not view.is_active:
            break
        progress.update(view.activity or "starting")
        time.sleep(POLL_PAUSE_S)
    return view


def _follow_migration(client: ApiClient, installed: "UpgradeView") -> "UpgradeView":
    """Wait until all agents have restarted and migrated the cluster, or have gone back. Return the upgrade's state."""
    from swarmlet.migrations.v1 import running

    def poll() -> "tuple[bool, UpgradeView, list[UpgradeNodeView]] | None":
        try:
            return running.is_running(client), client.call(GET_UPGRADE), client.call(PLAN_UPGRADE).nodes
        except SwarmletError as error:
            if not is_transient_error(error):
                raise
            # No agent responds for a while, which is no failure yet.
            progress.update(str(error) if isinstance(error, ApiError) else RESTARTING)
            return None

    assert installed.release is not None
    progress = ProgressPrinter()
    progress.update(RESTARTING)
    for is_old, view, nodes in filter(None, poll_until_timeout(poll, MIGRATION_WAIT_S, progress)):
        releases = {node.release for node in nodes}
        outcome = _correct_old_record(view, nodes) if is_old else view
        if outcome.problem or (not is_old and releases == {installed.release.id}):
            return outcome
        time.sleep(POLL_PAUSE_S)
    raise ActionFailed("UpgradeUnfinished", "not all agents have restarted: see 'journalctl -u swarmlet' on each node")


def _verify_success(client: ApiClient, view: "UpgradeView") -> "UpgradeView":
    """Return an upgrade's true state, also if agents of version 1 respond."""
    from swarmlet.migrations.v1 import running

    if view.state is not UpgradeState.SUCCEEDED or not running.is_running(client):
        return view
    return _correct_old_record(view, client.call(PLAN_UPGRADE).nodes)


def _correct_old_record(view: "UpgradeView", nodes: "Sequence[UpgradeNodeView]") -> "UpgradeView":
    """Return a success that version 1 has recorded as a rollback, if the nodes that respond have gone back since.

    That version records the success before the new agents start. Without a majority, they cannot correct the record.
    """
    releases = {node.release for node in nodes if node.release}
    if view.state is not UpgradeState.SUCCEEDED or view.release is None or not releases or view.release.id in releases:
        return view
    problem = (
        f"the upgrade to {view.release.id} was rolled back: the new agents did not start; "
        "see 'journalctl -u swarmlet' on a node"
    )
    return view.model_copy(update={"state": UpgradeState.ROLLED_BACK, "problem": problem})


def _describe(view: "UpgradeView") -> str:
    """Summarize an upgrade's state in one line."""
    if view.release is None:
        return "there is no upgrade"
    summary = view.problem or f"upgrade to {view.release.id}: {view.state}"
    return f"{summary} ({view.activity})" if view.activity else summary
