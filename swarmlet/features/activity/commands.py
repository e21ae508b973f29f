"""`swarmlet events`: show the activity feed."""

import time
from collections import deque
from typing import Annotated

import typer

from swarmlet.cli.arguments import parse_timestamp
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import listing_command, show_table
from swarmlet.cli.output import format_time, is_machine_readable, print_record
from swarmlet.client import ApiClient, is_transient_error
from swarmlet.errors import SwarmletError, escape_unprintable
from swarmlet.features.activity.endpoints import LIST_ACTIVITY, ActivityQuery, ActivityView
from swarmlet.features.projects.commands.default_stack import AllStacksOption, StackFilterArgument, choose_listed_target

POLL_S = 1.0
UNSTORED_MAX = 1000
UNSTORED_WINDOW_S = 600.0
"""How far back each poll looks for the events of an outage. It allows for a wrong clock on this machine."""
app = typer.Typer()


@app.command()
@listing_command
def events(
    stack: StackFilterArgument = None,
    all_stacks: AllStacksOption = False,
    since: Annotated[str, typer.Option(metavar="TIME", help="Start at a timestamp, or a duration ago.")] = "7d",
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new events.")] = False,
) -> None:
    """Show deploys, scaling, crashes, failovers, backups, alerts and node changes."""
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
    printed_unstored = deque[tuple[float, str]](maxlen=UNSTORED_MAX)
    while True:
        for entry in entries:
            # An event of an outage is listed again and again, and once more when it is stored.
            if (entry.at, entry.text) not in printed_unstored:
                _print_entry(entry)
                if not entry.revision:
                    printed_unstored.append((entry.at, entry.text))
            query = query.model_copy(update={"after": max(query.after, entry.revision)})
        time.sleep(POLL_S)
        try:
            entries = _fetch_new_entries(client, query)
        except SwarmletError as error:
            if not is_transient_error(error):
                raise
            entries = []


def _fetch_new_entries(client: ApiClient, query: ActivityQuery) -> list[ActivityView]:
    """Return the entries that were stored after the query's revision, and the recent ones that are not stored yet."""
    entries = client.call(LIST_ACTIVITY, query=query)
    if query.after and query.stack is None:
        since = max(query.since or 0.0, time.time() - UNSTORED_WINDOW_S)
        recent_entries = client.call(LIST_ACTIVITY, query=ActivityQuery(since=since))
        entries += [entry for entry in recent_entries if not entry.revision]
    return entries


def _print_entry(entry: ActivityView) -> None:
    if is_machine_readable():
        print_record(entry)
    else:
        print(f"{format_time(entry.at, 'second')}  {entry.kind:<7}  {escape_unprintable(entry.text)}", flush=True)
