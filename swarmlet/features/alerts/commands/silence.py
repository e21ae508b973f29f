"""`swarmlet alert silence`: suppress notifications for a limited time."""

from collections.abc import Iterator
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_NODES, LIST_SERVICES, LIST_STACKS
from swarmlet.cli.arguments import parse_duration_s, translate_validation_errors
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.losses import Destruction, destroy
from swarmlet.cli.options import DryRunOption, YesOption
from swarmlet.cli.output import format_time, print_result, print_warnings
from swarmlet.features.alerts.endpoints import ADD_SILENCE, LIST_SILENCES, REMOVE_SILENCE
from swarmlet.features.alerts.schema import SilenceRequest
from swarmlet.features.ingress.endpoints import LIST_CERTIFICATES
from swarmlet.features.projects.commands.names import resolve_target
from swarmlet.model.alerts import AlertRule
from swarmlet.model.warnings import WarningKind

app = typer.Typer(name="silence", no_args_is_help=True, help="Suppress notifications for a limited time.")


@app.command("ls")
@listing_command
def list_silences() -> None:
    """List active silences."""
    show_table(
        connect().call(LIST_SILENCES),
        "silence=id subject rule until=expires_at by=created_by reason",
        empty="no active silences",
        subject=lambda silence: silence.subject or "(all)",
        rule=lambda silence: silence.rule or "(all)",
        until=lambda silence: format_time(silence.expires_at),
    )


@app.command("add")
def add_silence(
    subject: Annotated[
        str,
        typer.Argument(
            help="A stack, or a subject from 'swarmlet alert ls'. Default: all alerts.",
            callback=resolve_target,
            autocompletion=complete_names(LIST_STACKS, LIST_SERVICES, LIST_NODES),
        ),
    ] = "",
    duration: Annotated[str, typer.Option("--for", metavar="DURATION", help="Duration, such as 30m, 2h or 7d.")] = "1h",
    rule: Annotated[
        AlertRule | None, typer.Option("--rule", metavar="RULE", help=f"Silence only one rule: {', '.join(AlertRule)}.")
    ] = None,
    reason: Annotated[str, typer.Option(help="A note on the reason.")] = "",
    _dry_run: DryRunOption = False,
) -> None:
    """Silence alerts. Those still open when the silence ends are sent then."""
    with translate_validation_errors():
        request = SilenceRequest(subject=subject, rule=rule, duration_s=parse_duration_s(duration), reason=reason)
    if subject and subject not in _list_alert_subjects():
        print_warnings(
            WarningKind.UNKNOWN_SILENCE_SUBJECT.describe(
                f"no stack, service, node or certificate is currently named {subject!r}"
            )
        )
    silence = connect().call(ADD_SILENCE, body=request)
    scope = f"{rule or 'all'} alerts of {subject or 'the whole cluster'}"
    print_result(
        silence,
        f"{scope} are silenced until {format_time(silence.expires_at)}, "
        f"or until 'swarmlet alert silence rm {silence.id}'",
    )


@app.command("rm")
def remove_silence(
    silence: Annotated[str, typer.Argument(help="The silence's ID.")],
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """End a silence."""
    reply = destroy(
        connect(),
        Destruction(REMOVE_SILENCE, silence),
        f"Remove the silence {silence} and send the alerts that it suppresses?",
        yes=yes,
    )
    print_result(reply, f"the silence {silence} is removed")


def _list_alert_subjects() -> Iterator[str]:
    client = connect()
    yield "cluster"
    for service in client.call(LIST_SERVICES):
        yield service.stack
        yield service.id
    for node in client.call(LIST_NODES):
        yield node.name
    for certificate in client.call(LIST_CERTIFICATES):
        yield certificate.host
