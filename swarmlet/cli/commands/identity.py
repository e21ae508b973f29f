"""`swarmlet token` and `swarmlet ca`: join tokens, and the cluster's certificate authority."""

import sys
import time
from typing import Annotated

import typer

from swarmlet.api.schema.identity import JoinTokenRequest, RotationRequest
from swarmlet.cli.commands.host import ConfigOption, SettingsOption
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing, show_table
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import is_for_programs, report
from swarmlet.cli.words import checked_options, duration_s
from swarmlet.errors import Failed
from swarmlet.model.identity import NodeRole

token_app = typer.Typer(no_args_is_help=True, help="Tokens with which hosts join the cluster.")
ca_app = typer.Typer(no_args_is_help=True, help="The certificate authority that tells who the nodes are.")


@token_app.command()
def create(
    ttl: Annotated[str, typer.Option(metavar="DURATION", help="How long it is valid.")] = "1h",
    uses: Annotated[int, typer.Option(help="How many hosts can join with it.")] = 1,
    role: Annotated[
        NodeRole,
        typer.Option(help="A node is a worker: it runs tasks. A voter also decides, and can read all secrets."),
    ] = NodeRole.NODE,
    label: Annotated[list[str] | None, typer.Option(metavar="KEY=VALUE", help="For the hosts that join.")] = None,
    _dry_run: DryRunOption = False,
) -> None:
    """Print the line that joins a host. The token is shown this once."""
    if any("=" not in each for each in label or ()):
        raise Failed("BadOption", "--label: write KEY=VALUE")
    labels = dict(each.split("=", 1) for each in label or ())
    with checked_options():
        wanted = JoinTokenRequest(role=role, ttl_s=duration_s(ttl), uses=uses, labels=labels)
    made = connect().join_tokens.create(wanted)
    report(made, f"swarmlet join {made.token} {' '.join(made.addresses)}")


@token_app.command("list")
@listing
def list_tokens() -> None:
    """The tokens by their ids, and who has joined with each."""
    show_table(
        connect().join_tokens.list(),
        "id role state ends=ends_at used by labels",
        empty="there is no join token: 'swarmlet token create' makes one",
        ends=lambda each: _moment(each.ends_at),
        used=lambda each: f"{len(each.used_by)} of {each.uses}",
        by=lambda each: ",".join(each.used_by) or None,
        labels=lambda each: ",".join(map("=".join, each.labels.items())) or None,
    )


@token_app.command()
def revoke(
    id_: Annotated[str, typer.Argument(metavar="ID", help="As `swarmlet token list` shows it.")],
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Nobody can join with this token any more. Nodes that have joined stay."""
    if "-" in id_:  # the path goes into the audit log
        raise Failed("BadOption", "give the token's id, which `swarmlet token list` shows, and not the token itself")
    if dry_run:
        found = next((each for each in connect().join_tokens.list() if each.id == id_), None)
        if found is None:
            raise Failed("NoSuchToken", "there is no such join token: `swarmlet token list` shows their ids")
        report(found, f"dry run: revoke the token {id_} ({found.state}, used {len(found.used_by)} of {found.uses})")
        return
    confirm(f"Revoke the join token {id_}?", yes)
    report(connect().join_tokens.revoke(id_), f"token {id_} is revoked")


@ca_app.command()
@listing
def status() -> None:
    """The roots, and the certificate that each node uses."""
    view = connect().ca.get()
    if not is_for_programs():
        for root in view.roots:
            part = f"retires after {_moment(root.retires_at)}" if root.retires_at else "signs"
            print(f"root {root.id}, made {_moment(root.made_at)}, {part}")
    show_table(view.nodes, "node=name role root ends=ends_at", whole=view, ends=lambda each: _moment(each.ends_at))


@ca_app.command()
def rotate(
    overlap: Annotated[
        str, typer.Option(metavar="DURATION", help="How long the old root still counts; 0s if its key has leaked.")
    ] = "24h",
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Replace the root. Nodes renew at once; join tokens end with the old root, credentials of the API stay."""
    with checked_options():
        wanted = RotationRequest(overlap_s=duration_s(overlap))
    confirm(f"Replace the root, and end all join tokens after {overlap}?", yes)
    view = connect().ca.rotate(wanted)
    report(view, f"root {view.roots[0].id} signs from now on: `swarmlet ca status` shows the nodes follow")
    if outdated := ", ".join(view.outdated_credentials):
        print(f"warning: clients can't verify the cluster by the root of {outdated}: issue them again", file=sys.stderr)


@ca_app.command()
def recover(config: ConfigOption, settings: SettingsOption = None) -> None:
    """Bring back a cluster that was off until its certificates ended. Run it on one voter, with its agent stopped."""
    from swarmlet.cluster.recovery.recover import recover_certificates
    from swarmlet.node.config import Config

    until = recover_certificates(Config.load(config, settings or []), time.time())
    print(f"this node has a new certificate: start its agent. Until {_moment(until)} it renews the other members', too")


def _moment(at: float | None) -> str | None:
    return None if at is None else time.strftime("%Y-%m-%d %H:%M", time.localtime(at))
