"""`swarmlet auth audit`: search the audit logs of all nodes."""

import sys
import time
from typing import Annotated

import typer

from swarmlet.api.client import ApiClient
from swarmlet.api.client.resources.access import AuditSearch
from swarmlet.cli.completion import names_of
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import SELECTION, WATCHING, listing, show_table
from swarmlet.cli.output import print_record
from swarmlet.cli.words import moment
from swarmlet.errors import Failed, one_line

app = typer.Typer()


@app.command()
@listing
def audit(
    who: Annotated[
        str | None, typer.Option(metavar="PATTERN", help="Filter by caller, such as 'token:ci' or 'oidc:*'.")
    ] = None,
    action: Annotated[
        str | None, typer.Option(metavar="PATTERN", help="Filter by action, such as 'DELETE' or 'node.*'.")
    ] = None,
    target: Annotated[str | None, typer.Option(metavar="PATTERN", help="Filter by target, such as '*/shop*'.")] = None,
    source: Annotated[str | None, typer.Option(metavar="PATTERN", help="Filter by the caller's address.")] = None,
    outcome: Annotated[
        str | None, typer.Option(help="Filter by outcome: done, read, denied, refused or unknown.")
    ] = None,
    node: Annotated[
        str | None, typer.Option(help="Show only this node's records.", autocompletion=names_of("nodes"))
    ] = None,
    since: Annotated[
        str | None, typer.Option(metavar="TIME", help="Start at a timestamp, or a duration ago, such as 1h.")
    ] = None,
    until: Annotated[str | None, typer.Option(metavar="TIME", help="End at a timestamp, or a duration ago.")] = None,
    limit: Annotated[int, typer.Option(min=1, max=1_000, help="Number of most recent records to show.")] = 100,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Stream records as JSON lines, from --since or from now.")
    ] = False,
) -> None:
    """Search the audit log for changes and denied requests.

    Exits with 1 if a node's records are unavailable.
    """
    client = connect()
    search = AuditSearch(who, action, target, source, outcome, node, _moment(since), _moment(until))
    if follow:
        if WATCHING.get() or any(SELECTION.get()):
            raise typer.BadParameter("--follow prints no table: leave out --watch, --sort and --filter")
        _follow(client, search)
        return
    view = client.audit.get(search, limit)
    show_table(
        view.items,
        "time=at node who source action *target outcome revision reason | sequence",
        empty="no record matches" + (f": try --who '*:{who}'" if who and ":" not in who else ""),
        whole=view,
        time=lambda record: time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(record.at)),
        who=lambda record: record.who or None,
        source=lambda record: record.source or None,
        revision=lambda record: record.revision or None,
    )
    if view.missing:
        raise Failed("RecordsMissing", "; ".join(_missing(name, why) for name, why in view.missing.items()))


def _follow(client: ApiClient, search: AuditSearch) -> None:
    missing: dict[str, str] = {}
    for view in client.audit.follow(search):
        for record in view.items:
            print_record(record)
        for name in view.missing.keys() - missing.keys():
            print(f"warning: {_missing(name, view.missing[name])}", file=sys.stderr)
        missing = view.missing


def _missing(name: str, why: str) -> str:
    return one_line(f"records of {name} are missing ({why})")


def _moment(word: str | None) -> float | None:
    return None if word is None else moment(word, time.time())
