"""The cluster's status and events, its nodes (by name or id), its voters and its keys."""

from collections.abc import Callable, Sequence
from typing import Literal

from swarmlet.api.client.calls import (
    ApiRequest,
    Call,
    Calls,
    CallStream,
    ModeT,
    call,
    change,
    get,
    items,
    parsed,
    path_to,
    stream,
)
from swarmlet.api.client.errors import NotAPeer
from swarmlet.api.schema import WriteReply
from swarmlet.api.schema import cluster as schema
from swarmlet.api.schema.doctor import CheckResultView

EVENTS_SILENCE_S_MAX = 60.0
"""Longer than the server's keep-alive."""
DOCTOR_WITHIN_S = 30.0


class EventCursor:
    """How far a stream of events was read. A new stream with the same cursor goes on there, through any peer."""

    def __init__(self, after: int | None = None, on_resume: Callable[[], None] = lambda: None) -> None:
        """`on_resume` is called when a later stream begins: events of tasks and nodes in between are lost."""
        self.after = after
        """A store revision; None is now."""
        self._begun, self._on_resume = after, on_resume
        self._has_read = self._resumes = False

    def next_request(self) -> ApiRequest:
        self._begun, self._resumes = self.after, self._has_read
        return ApiRequest("GET", path_to("events"), {"from": self.after}, silence_s=EVENTS_SILENCE_S_MAX)

    def read(self, line: bytes, address: str) -> schema.EventView | None:
        if self._resumes:
            self._on_resume()
        self._has_read, self._resumes = True, False
        if line.startswith(b"id: "):
            # A transaction's last change has it; one that was cut off comes again as a whole.
            try:
                self._begun = int(line.removeprefix(b"id: "))
            except ValueError as error:
                raise NotAPeer("an event's id is no number", address) from error
        elif not line:
            self.after = self._begun  # not before its event has come, too
        elif line.startswith(b"data: {"):
            return parsed(schema.EventView, line.removeprefix(b"data: "), address)
        return None


class ClusterApi(Calls[ModeT]):
    @call
    def status(self) -> Call[schema.StatusView]:
        return get(path_to("status"), schema.StatusView)

    @call
    def doctor(self) -> Call[Sequence[CheckResultView]]:
        """Check quorum, lag, versions, clocks, certificates and the links between the nodes."""
        return items(path_to("doctor"), CheckResultView).within(DOCTOR_WITHIN_S)

    @stream
    def events(self, cursor: EventCursor | None = None) -> CallStream[schema.EventView]:
        cursor = cursor or EventCursor()
        return CallStream(cursor.next_request(), cursor.read, schema.EVENTS_TYPE)

    @call
    def rebalance(self, moves_max: int = schema.MOVES_MAX, *, dry_run: bool = False) -> Call[schema.RebalanceReply]:
        wanted = schema.RebalanceRequest(dry_run=dry_run, moves_max=moves_max)
        shown_by = None if dry_run else "swarmlet cluster rebalance --dry-run"
        return change("POST", path_to("rebalance"), schema.RebalanceReply, wanted, shown_by=shown_by)


class NodesApi(Calls[ModeT]):
    @call
    def list(self) -> Call[Sequence[schema.NodeView]]:
        return items(path_to("nodes"), schema.NodeView)

    @call
    def get(self, node: str) -> Call[schema.NodeView]:
        return get(path_to("nodes", node), schema.NodeView)

    @call
    def traffic(self, node: str | None = None) -> Call[Sequence[schema.CarriedView]]:
        """What its proxy carries. None is the node that answers."""
        return items(path_to("traffic"), schema.CarriedView, node=node)

    @call
    def update(self, node: str, wanted: schema.NodeChange) -> Call[WriteReply]:
        """Cordon, label or taint it."""
        return change("PATCH", path_to("nodes", node), WriteReply, wanted)

    @call
    def drain(self, node: str, deadline_s: float | None = None) -> Call[WriteReply]:
        return change("PUT", path_to("nodes", node, "drain"), WriteReply, schema.DrainRequest(deadline_s=deadline_s))

    @call
    def set_role(self, node: str, role: Literal["node", "voter"]) -> Call[schema.RightsReply]:
        return change("PUT", path_to("nodes", node, "role"), schema.RightsReply, schema.RoleChange(role=role))

    @call
    def forget(self, node: str) -> Call[WriteReply]:
        """Strike off a node that is down."""
        return change("DELETE", path_to("nodes", node), WriteReply, shown_by="swarmlet node ls")

    @call
    def remove(self, node: str) -> Call[schema.RightsReply]:
        """Cut it off for good, also while it runs."""
        return change("POST", path_to("nodes", node, "remove"), schema.RightsReply, shown_by="swarmlet node ls")


class VotersApi(Calls[ModeT]):
    @call
    def get(self) -> Call[schema.VotersView]:
        return get(path_to("voters"), schema.VotersView)

    @call
    def set(self, nodes: list[str] | None) -> Call[schema.VotersReply]:
        """None leaves the choice to the cluster."""
        return change("PUT", path_to("voters"), schema.VotersReply, schema.VotersRequest(voters=nodes))
