"""`swarmlet events`: show the activity feed."""

import time
from typing import Annotated

import typer

from swarmlet.cli.arguments import parse_timestamp
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.output import format_time, is_machine_readable, print_record
from swarmlet.client import ApiClient, is_transient_error
from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.features.activity.endpoints import LIST_ACTIVITY, ActivityQuery
from swarmlet.features.projects.commands.default_stack import AllStacksOption, StackFilterArgument, choose_listed_target

POLL_S = 1.0
app = typer.Typer()


@app.command()
@listing_command
def events(
    stack: StackFilterArgument = None,
    all_stacks: AllStacksOption = False,
    since: Annotated[str, typer.Option(metavar="TIME", help="Start at a timestamp, or a duration ago.")] = "7d",
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new events.")] = False,
) -> None:
    """Show deploys, crashes, failovers, backups, alerts and node changes."""
    client = connect()
    stack = choose_listed_target(client, stack, all_stacks, has_rows_without_stack=True)
    query = ActivityQuery(stack=stack, since=max(parse_timestamp(since, time.time()), 0.0))
    if follow:
        _follow(client, query)  # never returns
    show_table(
        client.call(LIST_ACTIVITY, query=query),
        "time=at kind event=text | stack",
        empty="there are no events in this period: --since 30d shows all that are kept",
        time=lambda entry: format_time(entry.at, "second"),
    )


def _follow(client: ApiClient, query: ActivityQuery) -> None:
    """Poll for new entries and print them until interrupted. After the first response, transient errors are retried."""
    entries = client.call(LIST_ACTIVITY, query=query)
    while True:
        for entry in entries:
            if is_machine_readable():
                print_record(entry)
            else:
                print(
                    f"{format_time(entry.at, 'second')}  {entry.kind:<7}  {escape_unprintable(entry.text)}", flush=True
                )
            query = query.model_copy(update={"after": max(query.after, entry.revision)})
        time.sleep(POLL_S)
        try:
            entries = client.call(LIST_ACTIVITY, query=query)
        except SwarmletError as error:
            if not is_transient_error(error):
                raise
            entries = []
