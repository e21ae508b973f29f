"""`swarmlet alerts`, `receiver` and `silence`: what is wrong, who is told, and when nobody is."""

import sys
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Annotated

import typer

from swarmlet.api.client import ApiError
from swarmlet.api.schema.alerts import ReceiverRequest, SilenceRequest, SilenceView
from swarmlet.cli.completion import names_of
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing, show_table
from swarmlet.cli.options import DryRunOption, YesOption, confirm
from swarmlet.cli.output import age, report
from swarmlet.cli.words import checked_options, duration_s
from swarmlet.model.alerts import AlertRule, ReceiverAddress, ReceiverKind

receiver_app = typer.Typer(no_args_is_help=True, help="Where alerts go: webhooks, ntfy and mail.")
silence_app = typer.Typer(no_args_is_help=True, help="Hold alerts back for a while.")

ReceiverArgument = Annotated[
    str, typer.Argument(metavar="NAME", help="The receiver's name, like oncall.", autocompletion=names_of("receivers"))
]
OFF = "alerts are off, since there is no receiver: add one with 'swarmlet receiver set'"


@listing
def alerts(everything: Annotated[bool, typer.Option("--all", "-a", help="Also resolved ones.")] = False) -> None:
    """The open incidents, and whether their notifications have arrived."""
    found = connect().alerts.list(resolved=everything)
    show_table(
        found,
        "rule *subject severity state since=opened_at delivery summary | verdict command id",
        empty="no alert fires" if found or _may_be_on() else OFF,
        since=lambda each: age(each.opened_at),
        delivery=lambda each: "; ".join(f"{name}: {text}" for name, text in each.deliveries.items()) or "-",
    )


def _may_be_on() -> bool:
    try:
        return bool(connect().alerts.receivers())
    except ApiError as error:
        if error.problem.status != 403:  # a role for some stacks sees no receivers
            raise
        return True


@receiver_app.command("set")
def set_receiver(
    name: ReceiverArgument,
    kind: Annotated[ReceiverKind, typer.Argument(help="How it is told.")],
    url: Annotated[
        str,
        typer.Argument(
            help="https://HOST/PATH, https://ntfy.sh/TOPIC, smtp://HOST:587 (STARTTLS) or smtps://HOST:465. "
            "With - it is read from standard input."
        ),
    ],
    user: Annotated[str, typer.Option(help="For the mail server, or for HTTP's basic authentication.")] = "",
    password_file: Annotated[
        Path | None, typer.Option(exists=True, help="The user's password; without a user, a bearer token.")
    ] = None,
    sender: Annotated[str, typer.Option("--from", help="Mail: the sender's address.")] = "",
    to: Annotated[list[str] | None, typer.Option(help="Mail: a recipient; may be repeated.")] = None,
    ca_file: Annotated[
        Path | None, typer.Option(exists=True, help="The authority of the server's certificate.")
    ] = None,
    plaintext: Annotated[bool, typer.Option("--plaintext", help="Do without TLS, also for the password.")] = False,
    only_critical: Annotated[bool, typer.Option("--only-critical", help="Send no warnings: for a pager.")] = False,
    send_resolved: Annotated[bool, typer.Option("--send-resolved", help="Also tell when an incident is over.")] = False,
    _dry_run: DryRunOption = False,
) -> None:
    """Add a receiver of alerts, or replace it. Its URL and password are sealed, and never shown again."""
    with checked_options():
        address = ReceiverAddress(
            kind=kind,
            url=sys.stdin.readline().strip() if url == "-" else url,
            user=user,
            password=password_file.read_text(errors="replace").rstrip("\r\n") if password_file else "",
            sender=sender,
            to=tuple(to or ()),
            ca=ca_file.read_text(errors="replace") if ca_file else "",
            plaintext=plaintext,
        )
    wanted = ReceiverRequest(address=address, only_critical=only_critical, send_resolved=send_resolved)
    reply = connect().alerts.set_receiver(name, wanted)
    report(reply, f"alerts go to {name} at {address.server}: try it with 'swarmlet receiver test {name}'")


@receiver_app.command("list")
@listing
def list_receivers() -> None:
    """The receivers of alerts."""
    show_table(
        connect().alerts.receivers(),
        "name kind server gets",
        empty=OFF,
        gets=lambda each: ("critical" if each.only_critical else "all") + (", resolved" if each.send_resolved else ""),
    )


@receiver_app.command("test")
def send_test(name: ReceiverArgument) -> None:
    """Send a test notification now, and say why if that fails."""
    report(connect().alerts.test_receiver(name), f"{name} has accepted a test notification")


@receiver_app.command("remove")
def remove_receiver(name: ReceiverArgument, yes: YesOption = False, _dry_run: DryRunOption = False) -> None:
    """Remove a receiver. Without any, alerts are off."""
    confirm(f"Send no more alerts to {name}, and delete its credentials?", yes)
    report(connect().alerts.remove_receiver(name), f"the receiver {name} is removed")


@silence_app.command("add")
def add_silence(
    subject: Annotated[
        str,
        typer.Argument(
            help="A stack, or a subject as 'swarmlet alerts' shows it. Without one: everything.",
            autocompletion=names_of("stacks", "services", "nodes"),
        ),
    ] = "",
    duration: Annotated[str, typer.Option("--for", metavar="DURATION", help="How long, like 30m, 2h or 7d.")] = "1h",
    rule: Annotated[
        AlertRule | None, typer.Option("--rule", metavar="RULE", help=f"Only this one of: {', '.join(AlertRule)}.")
    ] = None,
    reason: Annotated[str, typer.Option(help="Why, for your colleagues.")] = "",
    _dry_run: DryRunOption = False,
) -> None:
    """Hold notifications back. An incident that outlasts the silence is told then."""
    with checked_options():
        wanted = SilenceRequest(subject=subject, rule=rule, duration_s=duration_s(duration), reason=reason)
    if subject and subject not in _subjects():
        print(f"warning: no stack, service, node or certificate is called {subject!r} now", file=sys.stderr)
    made = connect().alerts.add_silence(wanted)
    what = f"{rule or 'all'} alerts of {subject or 'the whole cluster'}"
    report(made, f"{what} are silenced until {_until(made)}, or until 'swarmlet silence remove {made.id}'")


@silence_app.command("list")
@listing
def list_silences() -> None:
    """The silences that are in force."""
    show_table(
        connect().alerts.silences(),
        "silence=id subject rule until=ends_at by=created_by reason",
        empty="nothing is silenced",
        subject=lambda each: each.subject or "(all)",
        rule=lambda each: each.rule or "(all)",
        until=_until,
    )


@silence_app.command("remove")
def remove_silence(
    silence: Annotated[str, typer.Argument(help="Its id, as 'swarmlet silence list' shows it.")],
    yes: YesOption = False,
    _dry_run: DryRunOption = False,
) -> None:
    """End a silence now."""
    confirm(f"End the silence {silence}, and send the alerts that it holds back?", yes)
    report(connect().alerts.remove_silence(silence), f"the silence {silence} has ended")


def _subjects() -> Iterator[str]:
    client = connect()
    yield "cluster"
    yield from (name for each in client.services.list() for name in (each.stack, each.id))
    yield from (each.name for each in client.nodes.list())
    yield from (each.host for each in client.certificates.list())


def _until(silence: SilenceView) -> str:
    return datetime.fromtimestamp(silence.ends_at).astimezone().strftime("%Y-%m-%d %H:%M")
