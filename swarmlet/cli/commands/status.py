"""`swarmlet status` and `events`: how the cluster is, and what happens in it, as it happens."""

import sys
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Annotated

import typer

from swarmlet.api.client import ApiClient, may_pass
from swarmlet.api.client.resources.cluster import EventCursor
from swarmlet.api.schema.cluster import EventView, LinkView
from swarmlet.cli.connection import connect
from swarmlet.cli.output import is_for_programs, print_record, told_programs
from swarmlet.errors import SwarmletError

RECONNECT_S = 1.0
NODES_NAMED_MAX = 5
MISSED = (
    "connected again: all that was agreed meanwhile follows, but not how tasks and nodes changed (see 'swarmlet tasks')"
)


def status() -> None:
    """Show the cluster's health: leader, nodes, tasks and problems. `swarmlet doctor cluster` checks more."""
    view = connect().cluster.status()
    if told_programs(view):
        return
    print(f"cluster   {view.cluster}, store revision {view.revision}, term {view.term}")
    print(f"peer      {view.node} ({view.role}), version {view.version}, feature level {view.feature_level}")
    print(f"leader    {view.leader or 'none'}")
    print(f"voters    {', '.join(view.voters) or 'none'}")
    print(f"nodes     {view.nodes_alive} of {view.nodes_total} alive")
    print(f"services  {view.services}, tasks {view.tasks_ready} of {view.tasks_wanted} ready")
    for line in link_lines(view.links):
        print(f"links     {line}")
    for problem in view.problems:
        print(f"problem   {problem}")


def link_lines(links: Iterable[LinkView]) -> Iterator[str]:
    """One for all nodes that are reached alike."""
    alike: dict[tuple[str, int | None, str], list[str]] = {}
    for link in links:
        alike.setdefault((link.way, link.mtu, link.why_not_direct), []).append(link.node)
    for (way, mtu, why), nodes in alike.items():
        more = f" and {len(nodes) - NODES_NAMED_MAX} more" if len(nodes) > NODES_NAMED_MAX else ""
        notes = way, "in clear" if way in ("route", "vxlan") else "", f"MTU {mtu}" if mtu else "", why
        yield f"{', '.join(nodes[:NODES_NAMED_MAX])}{more}: {', '.join(filter(None, notes))}"


def events(
    since: Annotated[int | None, typer.Option("--from", help="Start after this store revision, not now.")] = None,
) -> None:
    """Follow what happens in the cluster: what is agreed, and what is observed."""

    def say(event: EventView) -> None:
        if is_for_programs():
            print_record(event)
        else:
            at = time.strftime("%H:%M:%S", time.localtime(event.at))
            print(f"{at}  {event.revision:>6}  {event.kind:<6}  {event.key}  {event.message}", flush=True)

    if since is None and sys.stdout.isatty() and not is_for_programs():
        print("waiting for new events, until Ctrl-C; 'swarmlet audit' shows earlier changes", file=sys.stderr)
    follow_events(connect(), since, say)


def follow_events(client: ApiClient, since: int | None, say: Callable[[EventView], None]) -> None:
    """For ever; after a lost connection it goes on behind the last revision seen, through any peer.

    What nodes said in between of themselves and their tasks is not kept by anybody: people are told so.
    """
    cursor = EventCursor(since, on_resume=lambda: print(MISSED, file=sys.stderr, flush=True))
    while True:
        try:
            for event in client.cluster.events(cursor):
                say(event)
        except SwarmletError as error:
            if not may_pass(error):
                raise
        time.sleep(RECONNECT_S)
