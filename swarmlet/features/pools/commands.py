"""`swarmlet machine pool`: manage groups of nodes that the cluster creates and deletes on demand."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import format_count, print_result
from swarmlet.features.machines.endpoints import LIST_NODE_POOLS, SET_NODE_POOL
from swarmlet.features.pools.endpoints import GET_NODE_POOL, REMOVE_NODE_POOL, PoolRemovalQuery

if TYPE_CHECKING:
    from swarmlet.features.machines.schema.pools import NodePoolView

app = typer.Typer(name="pool", no_args_is_help=True, help="Manage node pools, which grow and shrink on demand.")
PoolArgument = Annotated[
    str, typer.Argument(metavar="NAME", help="The pool's name.", autocompletion=complete_names(LIST_NODE_POOLS))
]


@app.command("set")
def set_pool(
    name: PoolArgument,
    file: Annotated[
        Path | None,
        typer.Option("--file", "-f", exists=True, dir_okay=False, help="A pool file. A new pool needs one."),
    ] = None,
    min_count: Annotated[int | None, typer.Option("--min", help="The number of machines to keep.")] = None,
    max_count: Annotated[int | None, typer.Option("--max", help="The most machines that may exist.")] = None,
    max_hourly_cost: Annotated[float | None, typer.Option(help="The cost cap, in the provider's currency.")] = None,
    explain_only: Annotated[
        bool | None, typer.Option(help="Only explain decisions, without creating or deleting servers.")
    ] = None,
    release: Annotated[
        Path | None,
        typer.Option(exists=True, dir_okay=False, help="A release archive for new servers, if the cluster lacks one."),
    ] = None,
    dry_run: DryRunOption = False,
) -> None:
    """Create or change a node pool. Options override the file, or without one the stored pool.

    Credentials are read from your environment or files, encrypted, and never shown.
    """
    from swarmlet.features.machines.commands.provisioning.pools import PoolFile, read_file
    from swarmlet.features.machines.release import read_release
    from swarmlet.features.machines.release.upload import upload_release
    from swarmlet.features.machines.schema.pools import NodePoolRequest, NodePoolSpec
    from swarmlet.features.machines.ssh.declaration import validate_document

    client = connect()
    if file:
        fields = read_file(PoolFile, file).read_fields(file)
    else:
        fields = client.latest.call(GET_NODE_POOL, name).model_dump(include=set(NodePoolSpec.model_fields))
    options = {
        "min_count": min_count,
        "max_count": max_count,
        "max_hourly_cost": max_hourly_cost,
        "explain_only": explain_only,
    }
    overrides = {key: option for key, option in options.items() if option is not None}
    request = validate_document(NodePoolRequest, fields | overrides)
    if release and not dry_run:
        upload_release(client, read_release(release), make_current=True)
    reply = client.call(SET_NODE_POOL, name, body=request)
    print_result(reply, f"node pool {name} is saved: follow it with 'swarmlet machine pool inspect {name}'")


@app.command("ls")
@listing_command
def list_pools() -> None:
    """List node pools."""
    show_table(
        connect().call(LIST_NODE_POOLS),
        "name provider machines min=min_count max=max_count hourly_cost mode problem | max_hourly_cost labels",
        empty="there are no node pools: add one with 'swarmlet machine pool set'",
        machines=lambda pool: len(pool.machines),
        mode=_describe_mode,
        problem=_describe_problems,
    )


def _describe_problems(pool: "NodePoolView") -> str:
    problems = {decision.problem for decision in pool.decisions if decision.problem}
    return " ".join(sorted(problems))


def _describe_mode(pool: "NodePoolView") -> str:
    if pool.explain_only:
        return "explain-only"
    return "removing" if pool.is_removed else "active"


@app.command()
def inspect(name: PoolArgument) -> None:
    """Show what the autoscaler does for a pool, and why. '-o json' adds the pool's settings and machines."""
    pool = connect().call(GET_NODE_POOL, name)
    cap = "" if pool.max_hourly_cost is None else f" of at most {pool.max_hourly_cost:g}"
    size = f"{format_count(len(pool.machines), 'machine')}, between {pool.min_count} and {pool.max_count}"
    lines = []
    for decision in pool.decisions:
        label = "problem" if decision.problem else "decision"
        lines.append(f"{label:9} {decision.message}")
    summary = f"{name}: {size}, costing {pool.hourly_cost:g}{cap} an hour"
    print_result(pool, [summary, *(lines or ["the leader has reported no decision yet"])])


@app.command("rm")
def remove_pool(
    name: PoolArgument,
    keep_servers: Annotated[
        bool, typer.Option("--keep-servers", help="Only forget the pool. Its servers run on as ordinary nodes.")
    ] = False,
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Drain and delete a pool's machines, then remove the pool. A machine with data stays until the data has moved."""
    reply = destroy(
        connect(),
        Destruction(REMOVE_NODE_POOL, name, query=PoolRemovalQuery(keep_servers=keep_servers)),
        f"Remove the node pool {name} and {'keep' if keep_servers else 'delete'} its servers?",
        yes=yes,
    )
    done = "forgotten: delete its servers yourself" if keep_servers else "being removed: see 'swarmlet machine pool ls'"
    print_result(reply, f"node pool {name} is {done}")
