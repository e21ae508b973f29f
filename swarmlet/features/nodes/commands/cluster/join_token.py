"""`swarmlet cluster join-token`: manage the tokens with which hosts join."""

import shlex
from typing import Annotated

import typer

from swarmlet.cli.arguments import parse_duration_s, translate_validation_errors
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import format_time, print_result
from swarmlet.errors import ActionFailed
from swarmlet.features.nodes.endpoints import CREATE_JOIN_TOKEN, LIST_JOIN_TOKENS, REVOKE_JOIN_TOKEN
from swarmlet.features.nodes.schema.identity import JoinTokenRequest
from swarmlet.model.identity import NodeRole

app = typer.Typer(name="join-token", no_args_is_help=True, help="Manage the tokens with which hosts join the cluster.")


@app.command("ls")
@listing_command
def list_tokens() -> None:
    """List join tokens and the nodes that used them."""
    show_table(
        connect().call(LIST_JOIN_TOKENS),
        "id role state expires=expires_at used by labels",
        empty="no join tokens: create one with 'swarmlet cluster join-token create'",
        expires=lambda token: format_time(token.expires_at),
        used=lambda token: f"{len(token.used_by)} of {token.uses}",
        by=lambda token: ",".join(token.used_by) or None,
        labels=lambda token: ",".join(map("=".join, token.labels.items())) or None,
    )


@app.command()
def create(
    ttl: Annotated[str, typer.Option(metavar="DURATION", help="The token's lifetime.")] = "1h",
    uses: Annotated[int, typer.Option(help="Number of hosts that can join with it.")] = 1,
    role: Annotated[
        NodeRole,
        typer.Option(help="A node only runs tasks. A voter also takes part in Raft and can read all secrets."),
    ] = NodeRole.NODE,
    label: Annotated[
        list[str] | None, typer.Option(metavar="KEY=VALUE", help="A label for the joining nodes. Repeatable.")
    ] = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Create a join token and print the join command. The token is shown only once."""
    if any("=" not in pair for pair in label or ()):
        raise ActionFailed("BadOption", "--label: expected KEY=VALUE")
    labels = dict(pair.split("=", 1) for pair in label or ())
    with translate_validation_errors():
        request = JoinTokenRequest(role=role, ttl_s=parse_duration_s(ttl), uses=uses, labels=labels)
    created = connect().call(CREATE_JOIN_TOKEN, body=request)
    print_result(created, f"swarmlet join {created.token} {shlex.join(created.addresses)}")


@app.command("rm")
def revoke(
    id_: Annotated[str, typer.Argument(metavar="ID", help="The token's ID, not the token itself.")],
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Revoke a join token. Nodes that joined with it stay."""
    # Only a whole token contains "-". The request's path goes to the audit log, so it must not contain that secret.
    if "-" in id_:
        raise ActionFailed(
            "BadOption", "pass the token's id, which `swarmlet cluster join-token ls` shows, and not the token itself"
        )
    reply = destroy(connect(), Destruction(REVOKE_JOIN_TOKEN, id_), f"Revoke the join token {id_}?", yes=yes)
    print_result(reply, f"token {id_} is revoked")
