"""The events that a node witnesses while there is no leader, and stores once the cluster has a quorum again."""

from msgspec import Struct, field

from swarmlet.model.activity import Activity, ActivityKind, create_activity
from swarmlet.model.ids import NodeId
from swarmlet.model.objects import NodeStatus

NODE_STATES = {NodeStatus.UP: "is up", NodeStatus.DOWN: "has stopped responding", NodeStatus.LEFT: "has shut down"}


class UnstoredEvents(Struct):
    """Entries that the feed of this node shows in addition to the stored ones."""

    entries: list[Activity] = field(default_factory=list)

    def replace(self, entries: list[Activity]) -> None:
        """Show these entries instead of the earlier ones."""
        self.entries = entries


def describe_node_status(name: str, status: NodeStatus) -> str:
    """Return the text of the entry for a node's new status."""
    return f"node {name} {NODE_STATES[status]}"


def create_witnessed_change(node: NodeId, name: str, status: NodeStatus, at: float) -> Activity:
    """Create the entry for a change of a node's status that no leader has seen."""
    text = describe_node_status(name, status)
    return create_activity(f"{node} witnessed {at:.3f}", at, "", text, ActivityKind.NODE, status is NodeStatus.DOWN)
