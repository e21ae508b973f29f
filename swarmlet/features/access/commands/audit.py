"""`swarmlet auth audit`: search the audit logs of all nodes."""

import time
from typing import Annotated

import typer

from swarmlet.api.common_endpoints import LIST_NODES
from swarmlet.cli.arguments import parse_timestamp
from swarmlet.cli.completion import complete_names
from swarmlet.cli.connection import connect
from swarmlet.cli.listing import ROW_SELECTION, WATCHING, listing_command, show_table
from swarmlet.cli.output import print_record, print_warnings
from swarmlet.client import ApiClient
from swarmlet.cluster.audit.records import AuditOutcome
from swarmlet.errors import ActionFailed, escape_unprintable
from swarmlet.features.access.endpoints import READ_AUDIT, AuditLogQuery
from swarmlet.model.warnings import WarningKind

app = typer.Typer()


@app.command()
@listing_command
def audit(
    who: Annotated[
        str | None, typer.Option(metavar="PATTERN", help="Filter by caller, such as 'token:ci' or 'oidc:*'.")
    ] = None,
    action: Annotated[
        str | None, typer.Option(metavar="PATTERN", help="Filter by action, such as 'DELETE' or 'node.*'.")
    ] = None,
    target: Annotated[str | None, typer.Option(metavar="PATTERN", help="Filter by target, such as '*/shop*'.")] = None,
    source: Annotated[str | None, typer.Option(metavar="PATTERN", help="Filter by the caller's address.")] = None,
    outcome: Annotated[AuditOutcome | None, typer.Option(help="Filter by outcome.")] = None,
    node: Annotated[
        str | None, typer.Option(help="Show only this node's records.", autocompletion=complete_names(LIST_NODES))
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
    search = AuditLogQuery(
        who=who or "",
        action=action or "",
        target=target or "",
        source=source or "",
        outcome=outcome,
        node=node,
        since=_parse_optional_timestamp(since),
        until=_parse_optional_timestamp(until),
        limit=limit,
        follow=follow,
    )
    if follow:
        selection = ROW_SELECTION.get()
        if WATCHING.get() or selection.filters or selection.sort:
            raise typer.BadParameter("--follow prints no table: omit --watch, --sort and --filter")
        _follow_audit_log(client, search)
        return
    view = client.call(READ_AUDIT, query=search)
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
        raise ActionFailed(
            "RecordsMissing", "; ".join(_format_missing_records(name, why) for name, why in view.missing.items())
        )


def _follow_audit_log(client: ApiClient, search: AuditLogQuery) -> None:
    """Print records as they arrive, and warn once when a node's records become unavailable."""
    previously_missing: dict[str, str] = {}
    for view in client.stream(READ_AUDIT, query=search):
        for record in view.items:
            print_record(record)
        for name in view.missing.keys() - previously_missing.keys():
            print_warnings(
                WarningKind.AUDIT_RECORDS_UNAVAILABLE.describe(_format_missing_records(name, view.missing[name]))
            )
        previously_missing = view.missing


def _format_missing_records(name: str, why: str) -> str:
    return escape_unprintable(f"records of {name} are missing ({why})")


def _parse_optional_timestamp(argument: str | None) -> float | None:
    return None if argument is None else parse_timestamp(argument, time.time())
