"""What a node reports to the leader of a stack's traffic (`node.traffic`)."""

from msgspec import Struct, field

from swarmlet.model.ids import ServiceId


class TrafficReport(Struct, frozen=True):
    """What a node has recorded of a stack."""

    gap: str = ""
    """A clause that says why the record is incomplete. Empty if it is complete."""
    has_had_session: bool = False
    """Whether a user has had a session with a task, as by `exec`, `cp` or a port forward."""
    peers: dict[ServiceId, list[str]] = field(default_factory=dict)
    """The addresses with which the tasks of each service have exchanged data."""
    own_addresses: list[str] = field(default_factory=list)
    """The addresses that tasks of this stack have had on the node, and tasks of no other stack."""
