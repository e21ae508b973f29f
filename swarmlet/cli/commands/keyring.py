"""`swarmlet keyring`: the cluster's keys by their ids, and their rotation in three steps. Keys are never printed."""

import sys
from typing import Annotated

import typer

from swarmlet.api.schema.cluster import KeyringView, KeyUse
from swarmlet.cli.client import ApiClient, path_to
from swarmlet.cli.output import Failed, is_for_programs, show_table, told_programs

keyring_app = typer.Typer(no_args_is_help=True, help="The cluster's keys: list them, and change them while it runs.")

SHOWN_BY = "swarmlet keyring list"

KeyArgument = Annotated[str, typer.Argument(metavar="KEY", help="A key's id, as `swarmlet keyring list` shows it.")]


@keyring_app.command("list")
def list_keys() -> None:
    """Which keys every node accepts, and which it seals with. Exit status 1 when a live node did not answer."""
    view = ApiClient.from_environment().get("/v1/keyring", KeyringView)
    _show(view)
    if _failures(view):
        raise typer.Exit(1)


@keyring_app.command()
def install() -> None:
    """Make a new key and give it to every live node. They accept it from now on; nothing is sealed with it yet."""
    client = ApiClient.from_environment()
    view = client.request("POST", "/v1/keyring/keys", KeyringView, shown_by=SHOWN_BY)
    _done(f"key {view.key} is installed", view, f"swarmlet keyring use {view.key}")


@keyring_app.command()
def use(key: KeyArgument) -> None:
    """Seal with this key from now on. Every live node must have it."""
    view = ApiClient.from_environment().request("PUT", "/v1/keyring/primary", KeyringView, KeyUse(key=key))
    old = next((each for each in view.keys if each != key), "")
    _done(f"key {key} is in use", view, f"swarmlet keyring remove {old}" if old else "")


@keyring_app.command()
def remove(
    key: KeyArgument,
    force: Annotated[
        bool, typer.Option("--force", help="Although a node is away, which then needs a new key file to come back.")
    ] = False,
) -> None:
    """Accept this key no longer. No live node may seal with it."""
    client, query = ApiClient.from_environment(), {"force": 1 if force else None}
    view = client.request("DELETE", path_to("keyring", "keys", key), KeyringView, query=query, shown_by=SHOWN_BY)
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
    if told_programs(view):
        return
    show_table(
        view.nodes,
        "node seals_with also_accepts version problem",
        seals_with=lambda node: node.primary or "-",
        also_accepts=lambda node: " ".join(key for key in node.keys if key != node.primary) or "-",
        version=lambda node: node.version if node.keys else "-",
    )
