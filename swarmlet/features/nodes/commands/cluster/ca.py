"""`swarmlet cluster ca`: manage the CA that issues the nodes' certificates."""

import time
from typing import Annotated

import typer

from swarmlet.cli.arguments import parse_duration_s, translate_validation_errors
from swarmlet.cli.config_options import ConfigOption, SettingsOption
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import format_time, is_machine_readable, print_result, print_warnings
from swarmlet.features.nodes.endpoints import GET_CA, ROTATE_CA
from swarmlet.features.nodes.schema.identity import CaRotationRequest
from swarmlet.model.warnings import WarningKind

app = typer.Typer(name="ca", no_args_is_help=True, help="Manage the CA that issues node certificates.")


@app.command()
@listing_command
def status() -> None:
    """Show the root certificates and each node's certificate."""
    view = connect().call(GET_CA)
    if not is_machine_readable():
        for root in view.roots:
            state = f"retires after {format_time(root.retires_at)}" if root.retires_at else "active"
            print(f"root {root.id}, created {format_time(root.created_at)}, {state}")
    show_table(
        view.nodes,
        "node=name role root expires=expires_at",
        whole=view,
        expires=lambda node: format_time(node.expires_at),
    )


@app.command()
def rotate(
    overlap: Annotated[
        str, typer.Option(metavar="DURATION", help="How long the old root stays trusted. Use 0s if its key has leaked.")
    ] = "24h",
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Replace the root certificate.

    Nodes renew their certificates immediately. Join tokens expire with the old root; API credentials stay valid.
    """
    with translate_validation_errors():
        request = CaRotationRequest(overlap_s=parse_duration_s(overlap))
    view = destroy(connect(), Destruction(ROTATE_CA, body=request), "Replace the root CA?", yes=yes)
    print_result(view, f"root {view.roots[0].id} is now active: `swarmlet cluster ca status` shows the nodes' progress")
    if outdated := ", ".join(view.outdated_credentials):
        print_warnings(
            WarningKind.CREDENTIALS_ENDED.describe(
                f"clients can't verify the cluster with the root CA of {outdated}: issue them again"
            )
        )


@app.command()
def recover(config: ConfigOption, settings: SettingsOption = None) -> None:
    """Recover a cluster whose certificates expired while it was off.

    Run it on one voter, with its agent stopped. It also rebuilds that voter's trust.json.
    """
    from swarmlet.cluster.recovery.recover import recover_certificates
    from swarmlet.migrations import directory

    node_config = directory.load_config(config, settings or [])
    # The recovery replaces the file by which an earlier version's directory is recognized.
    if directory.check_log(node_config):
        directory.begin(node_config)
    until = recover_certificates(node_config, time.time())
    print(
        f"this node has a new certificate: start its agent. "
        f"Until {format_time(until)} it renews the other members', too"
    )
