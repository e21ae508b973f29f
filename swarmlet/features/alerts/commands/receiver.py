"""`swarmlet alert receiver`: manage the destinations of notifications."""

from pathlib import Path
from typing import Annotated

import typer

from swarmlet._util.text_files import read_input_line, read_text
from swarmlet.cli.arguments import translate_validation_errors
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import print_result
from swarmlet.features.alerts.endpoints import LIST_RECEIVERS, REMOVE_RECEIVER, SET_RECEIVER, TEST_RECEIVER
from swarmlet.features.alerts.schema import ReceiverRequest, ReceiverView
from swarmlet.model.alerts import ReceiverAddress, ReceiverKind

app = typer.Typer(name="receiver", no_args_is_help=True, help="Manage receivers: chats, email, webhooks, heartbeats.")
ReceiverArgument = Annotated[
    str,
    typer.Argument(
        metavar="NAME", help="The receiver's name, such as oncall.", autocompletion=complete_names(LIST_RECEIVERS)
    ),
]


@app.command("ls")
@listing_command
def list_receivers() -> None:
    """List receivers."""
    show_table(
        connect().call(LIST_RECEIVERS),
        "name kind server notifies",
        empty="nobody is notified of alerts and deploys: add a receiver with 'swarmlet alert receiver set'",
        notifies=_format_notifications,
    )


def _format_notifications(receiver: ReceiverView) -> str:
    if receiver.kind == ReceiverKind.HEARTBEAT:
        return "every minute while all is well"
    return ("critical" if receiver.only_critical else "all") + (", resolved" if receiver.send_resolved else "")


@app.command("set")
def set_receiver(
    name: ReceiverArgument,
    kind: Annotated[
        str,
        typer.Argument(
            help="webhook; apprise for chats, ntfy and email; or heartbeat for a monitor such as healthchecks.io, "
            "which is called every minute while the cluster has a quorum and no critical incident.",
            autocompletion=lambda: list(ReceiverKind),
        ),
    ],
    url: Annotated[
        str,
        typer.Argument(
            help="For a webhook or a heartbeat, https://HOST/PATH. "
            "For apprise, a Slack or Discord webhook, https://ntfy.sh/TOPIC, "
            "or a URL such as tgram://TOKEN/CHAT or mailtos://USER:PASSWORD@HOST?from=SENDER&to=RECIPIENT. "
            "Use - to read it from standard input."
        ),
    ],
    user: Annotated[str, typer.Option(help="User name for a webhook's basic authentication.")] = "",
    password_file: Annotated[
        Path | None, typer.Option(exists=True, help="File with the password, or without --user a bearer token.")
    ] = None,
    ca_file: Annotated[Path | None, typer.Option(exists=True, help="CA certificate to verify the server with.")] = None,
    plaintext: Annotated[bool, typer.Option("--plaintext", help="Disable TLS, even for the password.")] = False,
    only_critical: Annotated[
        bool, typer.Option("--only-critical", help="Send only critical alerts, and no deploy results.")
    ] = False,
    send_resolved: Annotated[
        bool, typer.Option("--send-resolved/--no-send-resolved", help="Also notify when an alert is resolved.")
    ] = True,
    _dry_run: DryRunOption = False,
) -> None:
    """Add or replace a receiver. Its URL and password are encrypted and never shown."""
    fields = {
        "kind": kind,
        "url": read_input_line().strip() if url == "-" else url,
        "user": user,
        "password": read_text(password_file).rstrip("\r\n") if password_file else "",
        "ca": read_text(ca_file) if ca_file else "",
        "plaintext": plaintext,
    }
    with translate_validation_errors():
        address = ReceiverAddress.model_validate(fields)
        request = ReceiverRequest(address=address, only_critical=only_critical, send_resolved=send_resolved)
    reply = connect().call(SET_RECEIVER, name, body=request)
    sent = "heartbeats" if address.kind is ReceiverKind.HEARTBEAT else "alerts"
    print_result(reply, f"{sent} go to {name} at {address.server}: try it with 'swarmlet alert receiver test {name}'")


@app.command("test")
def send_test(name: ReceiverArgument) -> None:
    """Send a test notification."""
    print_result(connect().call(TEST_RECEIVER, name), f"{name} has accepted a test notification")


@app.command("rm")
def remove_receiver(name: ReceiverArgument, yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Remove a receiver."""
    reply = destroy(
        connect(),
        Destruction(REMOVE_RECEIVER, name),
        f"Remove the receiver {name} and delete its credentials?",
        yes=yes,
    )
    print_result(reply, f"the receiver {name} is removed")
