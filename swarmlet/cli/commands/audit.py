"""`swarmlet audit`: who has changed what, and who was refused, on all nodes."""

import sys
import time
from typing import Annotated

import typer

from swarmlet.api.schema.audit import AUDIT_LINES_TYPE, AuditView
from swarmlet.cli.client import ApiClient, parsed
from swarmlet.cli.output import Failed, show_table, told_programs
from swarmlet.cli.words import moment, node_names
from swarmlet.errors import one_line

SILENCE_S_MAX = 60.0
"""A peer sends a line after each round of the nodes, also without news."""


def audit(
    who: Annotated[str | None, typer.Option(help="A pattern, as in 'token:ci' or 'oidc:*'.")] = None,
    action: Annotated[str | None, typer.Option(help="A pattern, as in 'DELETE' or 'node.*'.")] = None,
    target: Annotated[str | None, typer.Option(help="A pattern, as in '*/shop*'.")] = None,
    source: Annotated[str | None, typer.Option(help="A pattern for the caller's address.")] = None,
    outcome: Annotated[str | None, typer.Option(help="done, read, denied, refused or unknown.")] = None,
    node: Annotated[str | None, typer.Option(help="Only this node's records.", autocompletion=node_names)] = None,
    since: Annotated[str | None, typer.Option(help="How long ago, like 1h, or a time.")] = None,
    until: Annotated[str | None, typer.Option(help="How long ago, or a time.")] = None,
    limit: Annotated[int, typer.Option(min=1, max=1_000, help="How many of the last records.")] = 100,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Print new records, and all from --since on, as JSON lines.")
    ] = False,
) -> None:
    """Who has changed what, and who was refused. Exit status 1 when a node's records are missing."""
    client = ApiClient.from_environment()
    query = {"who": who, "action": action, "target": target, "source": source, "outcome": outcome, "node": node}
    query |= {"since": _seconds(since), "until": _seconds(until)}
    if follow:
        _follow(client, query)
        return
    view = client.get("/v1/audit", AuditView, limit=limit, **query)
    if not told_programs(view):
        # A stolen node writes into its records what it likes, also what steers a terminal.
        shown = [
            each.model_copy(update={name: one_line(text) for name, text in each if isinstance(text, str)})
            for each in view.items
        ]
        show_table(
            shown,
            "time node who source action target outcome revision reason",
            time=lambda each: time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(each.at)),
            who=lambda each: each.who or None,
            source=lambda each: each.source or None,
            revision=lambda each: each.revision or None,
        )
    if view.missing:
        raise Failed("RecordsMissing", "; ".join(_missing(name, why) for name, why in view.missing.items()))


def _follow(client: ApiClient, query: dict[str, str | None]) -> None:
    missing: dict[str, str] = {}
    for line in client.lines("/v1/audit", AUDIT_LINES_TYPE, SILENCE_S_MAX, follow=1, **query):
        view = parsed(AuditView, line)
        print("".join(f"{each.model_dump_json()}\n" for each in view.items), end="", flush=True)
        for name in view.missing.keys() - missing.keys():
            print(f"warning: {_missing(name, view.missing[name])}", file=sys.stderr)
        missing = view.missing


def _missing(name: str, why: str) -> str:
    return one_line(f"records of {name} are missing ({why})")


def _seconds(word: str | None) -> str | None:
    return None if word is None else f"{max(moment(word, time.time()), 0):.6f}"
