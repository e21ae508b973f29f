"""`swarmlet status` and `events`: how the cluster is, and what happens in it, as it happens."""

import sys
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Annotated

import typer

from swarmlet.api.schema.cluster import EVENTS_TYPE, EventView, LinkView, StatusView
from swarmlet.cli.client import ApiClient, NotAPeer, may_pass, parsed
from swarmlet.cli.output import is_for_programs, told_programs
from swarmlet.errors import SwarmletError

RECONNECT_S = 1.0
STREAM_TIMEOUT_S = 60.0
"""Longer than the server's keep-alive: silence beyond it is a dead connection."""
NODES_NAMED_MAX = 5
MISSED = (
    "connected again: all that was agreed meanwhile follows, but not how tasks and nodes changed (see 'swarmlet tasks')"
)


def status() -> None:
    """How the cluster is, as the peer that answers sees it."""
    view = ApiClient.from_environment().get("/v1/status", StatusView)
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
            print(event.model_dump_json(), flush=True)
        else:
            at = time.strftime("%H:%M:%S", time.localtime(event.at))
            print(f"{at}  {event.revision:>6}  {event.kind:<6}  {event.key}  {event.message}", flush=True)

    follow_events(ApiClient.from_environment(), since, say)


def follow_events(client: ApiClient, since: int | None, say: Callable[[EventView], None]) -> None:
    """For ever; after a lost connection it goes on behind the last revision seen, through any peer.

    What nodes said in between of themselves and their tasks is not kept by anybody: people are told so.
    """
    last = begun = since
    was_connected = False
    while True:
        try:
            for number, line in enumerate(client.lines("/v1/events", EVENTS_TYPE, STREAM_TIMEOUT_S, **{"from": last})):
                if number == 0 and was_connected:
                    print(MISSED, file=sys.stderr, flush=True)
                was_connected = True
                if line.startswith("id: "):
                    # A transaction's last change has it; one that was cut off comes again as a whole.
                    begun = _revision(line.removeprefix("id: "))
                elif not line:
                    last = begun  # not before its event has come, too
                elif line.startswith("data: {"):
                    say(parsed(EventView, line.removeprefix("data: ")))
        except SwarmletError as error:
            if not may_pass(error):
                raise
        time.sleep(RECONNECT_S)


def _revision(text: str) -> int:
    try:
        return int(text)
    except ValueError as error:
        raise NotAPeer(f"event id {text}") from error
