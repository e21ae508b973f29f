"""`swarmlet keyring`: the cluster's keys by their ids, and their rotation in three steps. Keys are never printed."""

import sys
from typing import Annotated

import typer

from swarmlet.api.schema.cluster import KeyringView
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing, show_table
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import is_for_programs
from swarmlet.errors import Failed

keyring_app = typer.Typer(no_args_is_help=True, help="The cluster's keys: list them, and change them while it runs.")

KeyArgument = Annotated[str, typer.Argument(metavar="KEY", help="A key's id, as `swarmlet keyring list` shows it.")]


@keyring_app.command("list")
@listing
def list_keys() -> None:
    """Which keys every node accepts, and which it seals with. Exit status 1 when a live node did not answer."""
    view = connect().keyring.get()
    _show(view)
    if _failures(view):
        raise typer.Exit(1)


@keyring_app.command()
def install(_dry_run: DryRunOption = False) -> None:
    """Make a new key and give it to every live node. They accept it from now on; nothing is sealed with it yet."""
    view = connect().keyring.install()
    _done(f"key {view.key} is installed", view, f"swarmlet keyring use {view.key}")


@keyring_app.command()
def use(key: KeyArgument, _dry_run: DryRunOption = False) -> None:
    """Seal with this key from now on. Every live node must have it."""
    view = connect().keyring.use(key)
    old = next((each for each in view.keys if each != key), "")
    _done(f"key {key} is in use", view, f"swarmlet keyring remove {old}" if old else "")


@keyring_app.command()
def remove(
    key: KeyArgument,
    force: Annotated[
        bool, typer.Option("--force", help="Although a node is away, which then needs a new key file to come back.")
    ] = False,
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Accept this key no longer. No live node may seal with it."""
    confirm(f"Remove the key {key} from every node?", yes)
    view = connect().keyring.remove(key, force=force)
    _done(f"key {key} is removed", view)


def _failures(view: KeyringView) -> list[str]:
    return [f"{node.node}: {node.problem}" for node in view.nodes if node.problem and not node.away]


def _done(step: str, view: KeyringView, next_step: str = "") -> None:
    _show(view)
    if missing := "; ".join(_failures(view)):
        told = f"{step}, but not on every node ({missing}): look at `swarmlet keyring list`, do it again"
        raise Failed("StepIncomplete", told)
    if not is_for_programs():
        print(f"{step} on {sum(1 for node in view.nodes if node.keys)} nodes")
        if next_step:
            print(f"next: {next_step}")
    for node in view.nodes:
        if node.away:
            print(f"warning: {node.node} is away ({node.problem}) and was not told", file=sys.stderr)


def _show(view: KeyringView) -> None:
    show_table(
        view.nodes,
        "node seals_with also_accepts version problem | id=node_id",
        whole=view,
        seals_with=lambda node: node.primary or "-",
        also_accepts=lambda node: " ".join(key for key in node.keys if key != node.primary) or "-",
        version=lambda node: node.version if node.keys else "-",
    )
