"""`swarmlet alert`: list alerts, and manage their receivers and silences."""

from typing import Annotated

import typer

from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.output import format_age
from swarmlet.features.alerts.commands import receiver, silence
from swarmlet.features.alerts.endpoints import LIST_ALERTS, AlertsQuery

app = typer.Typer(name="alert", no_args_is_help=True, help="List alerts, and manage receivers and silences.")
app.add_typer(receiver.app)
app.add_typer(silence.app)


@app.command("ls")
@listing_command
def list_alerts(
    everything: Annotated[bool, typer.Option("--all", "-a", help="Include inhibited and resolved alerts.")] = False,
) -> None:
    """List open alerts and the delivery status of their notifications."""
    alerts = connect().call(LIST_ALERTS, query=AlertsQuery(all=everything))
    show_table(
        alerts,
        "rule *subject severity state since=opened_at delivery summary | verdict command id",
        empty="no alerts are firing",
        since=lambda alert: format_age(alert.opened_at),
        delivery=lambda alert: "; ".join(f"{name}: {text}" for name, text in alert.deliveries.items()) or "-",
    )
