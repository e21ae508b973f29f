"""`swarmlet audit`: who has changed what, and who was refused, on all nodes."""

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


@listing
def audit(
    who: Annotated[str | None, typer.Option(metavar="PATTERN", help="A pattern, as in 'token:ci' or 'oidc:*'.")] = None,
    action: Annotated[
        str | None, typer.Option(metavar="PATTERN", help="A pattern, as in 'DELETE' or 'node.*'.")
    ] = None,
    target: Annotated[str | None, typer.Option(metavar="PATTERN", help="A pattern, as in '*/shop*'.")] = None,
    source: Annotated[str | None, typer.Option(metavar="PATTERN", help="A pattern for the caller's address.")] = None,
    outcome: Annotated[str | None, typer.Option(help="done, read, denied, refused or unknown.")] = None,
    node: Annotated[
        str | None, typer.Option(help="Only this node's records.", autocompletion=names_of("nodes"))
    ] = None,
    since: Annotated[str | None, typer.Option(metavar="TIME", help="How long ago, like 1h, or a time.")] = None,
    until: Annotated[str | None, typer.Option(metavar="TIME", help="How long ago, or a time.")] = None,
    limit: Annotated[int, typer.Option(min=1, max=1_000, help="How many of the last records.")] = 100,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Print new records, and all from --since on, as JSON lines.")
    ] = False,
) -> None:
    """Who has changed what, and who was refused. Exit status 1 when a node's records are missing."""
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
        time=lambda each: time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(each.at)),
        who=lambda each: each.who or None,
        source=lambda each: each.source or None,
        revision=lambda each: each.revision or None,
    )
    if view.missing:
        raise Failed("RecordsMissing", "; ".join(_missing(name, why) for name, why in view.missing.items()))


def _follow(client: ApiClient, search: AuditSearch) -> None:
    missing: dict[str, str] = {}
    for view in client.audit.follow(search):
        for each in view.items:
            print_record(each)
        for name in view.missing.keys() - missing.keys():
            print(f"warning: {_missing(name, view.missing[name])}", file=sys.stderr)
        missing = view.missing


def _missing(name: str, why: str) -> str:
    return one_line(f"records of {name} are missing ({why})")


def _moment(word: str | None) -> float | None:
    return None if word is None else moment(word, time.time())
