"""Client methods for cluster status, events, nodes (by name or id) and Raft voters."""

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
"""The read timeout of the event stream; longer than the server's keep-alive interval."""
DOCTOR_WITHIN_S = 30.0


class EventCursor:
    """A position in the event stream. A new stream with the same cursor resumes there, on any node."""

    def __init__(self, after: int | None = None, on_resume: Callable[[], None] = lambda: None) -> None:
        """Create a cursor. `on_resume` is called on reconnection, since task and node events in the gap are lost."""
        self.after = after
        """The store revision to resume after. None starts at the present."""
        self._begun, self._on_resume = after, on_resume
        self._has_read = self._resumes = False

    def next_request(self) -> ApiRequest:
        """Return the request that starts or resumes the stream."""
        self._begun, self._resumes = self.after, self._has_read
        return ApiRequest("GET", path_to("events"), {"from": self.after}, silence_s=EVENTS_SILENCE_S_MAX)

    def read(self, line: bytes, address: str) -> schema.EventView | None:
        """Parse one server-sent events line, advance the cursor, and return its event if it has one."""
        if self._resumes:
            self._on_resume()
        self._has_read, self._resumes = True, False
        if line.startswith(b"id: "):
            # Only a transaction's last change has an id, so an interrupted transaction is replayed in full.
            try:
                self._begun = int(line.removeprefix(b"id: "))
            except ValueError as error:
                raise NotAPeer("an event's id is no number", address) from error
        elif not line:
            self.after = self._begun  # advance only once the whole event has arrived
        elif line.startswith(b"data: {"):
            return parsed(schema.EventView, line.removeprefix(b"data: "), address)
        return None


class ClusterApi(Calls[ModeT]):
    """Client methods for cluster status, health checks, events and rebalancing."""

    @call
    def status(self) -> Call[schema.StatusView]:
        """Return the cluster's status as seen by the responding node."""
        return get(path_to("status"), schema.StatusView)

    @call
    def doctor(self) -> Call[Sequence[CheckResultView]]:
        """Check quorum, lag, versions, clocks, certificates and the links between the nodes."""
        return items(path_to("doctor"), CheckResultView).within(DOCTOR_WITHIN_S)

    @stream
    def events(self, cursor: EventCursor | None = None) -> CallStream[schema.EventView]:
        """Stream cluster events, resuming at `cursor` if given."""
        cursor = cursor or EventCursor()
        return CallStream(cursor.next_request(), cursor.read, schema.EVENTS_TYPE)

    @call
    def rebalance(self, moves_max: int = schema.MOVES_MAX, *, dry_run: bool = False) -> Call[schema.RebalanceReply]:
        """Move up to `moves_max` tasks to balance the nodes."""
        body = schema.RebalanceRequest(dry_run=dry_run, moves_max=moves_max)
        shown_by = None if dry_run else "swarmlet cluster rebalance --dry-run"
        return change("POST", path_to("rebalance"), schema.RebalanceReply, body, shown_by=shown_by)


class NodesApi(Calls[ModeT]):
    """Client methods for nodes."""

    @call
    def list(self) -> Call[Sequence[schema.NodeView]]:
        """List the nodes."""
        return items(path_to("nodes"), schema.NodeView)

    @call
    def get(self, node: str) -> Call[schema.NodeView]:
        """Return one node."""
        return get(path_to("nodes", node), schema.NodeView)

    @call
    def traffic(self, node: str | None = None) -> Call[Sequence[schema.CarriedView]]:
        """List the traffic handled by a node's proxy. The default is the responding node."""
        return items(path_to("traffic"), schema.CarriedView, node=node)

    @call
    def update(self, node: str, wanted: schema.NodeChange) -> Call[WriteReply]:
        """Cordon, label or taint a node."""
        return change("PATCH", path_to("nodes", node), WriteReply, wanted)

    @call
    def drain(self, node: str, deadline_s: float | None = None) -> Call[WriteReply]:
        """Move all tasks off a node."""
        return change("PUT", path_to("nodes", node, "drain"), WriteReply, schema.DrainRequest(deadline_s=deadline_s))

    @call
    def set_role(self, node: str, role: Literal["node", "voter"]) -> Call[schema.RightsReply]:
        """Promote or demote a node."""
        return change("PUT", path_to("nodes", node, "role"), schema.RightsReply, schema.RoleChange(role=role))

    @call
    def forget(self, node: str) -> Call[WriteReply]:
        """Delete the record of a node that is down."""
        return change("DELETE", path_to("nodes", node), WriteReply, shown_by="swarmlet node ls")

    @call
    def remove(self, node: str) -> Call[schema.RightsReply]:
        """Permanently evict a node from the cluster, even if it is running."""
        return change("POST", path_to("nodes", node, "remove"), schema.RightsReply, shown_by="swarmlet node ls")


class VotersApi(Calls[ModeT]):
    """Client methods for Raft membership."""

    @call
    def get(self) -> Call[schema.VotersView]:
        """Return the Raft members and their status."""
        return get(path_to("voters"), schema.VotersView)

    @call
    def set(self, nodes: list[str] | None) -> Call[schema.VotersReply]:
        """Set the Raft voters. None lets the cluster choose them."""
        return change("PUT", path_to("voters"), schema.VotersReply, schema.VotersRequest(voters=nodes))
