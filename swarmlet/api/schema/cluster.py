"""The cluster: how it is, what happens in it, its nodes, who votes, and its keys."""

from enum import StrEnum
from typing import Literal

from pydantic import Field

from swarmlet.api.schema import Request, Schema


class RaftRole(StrEnum):
    LEADER = "leader"
    VOTER = "voter"
    LEARNER = "learner"
    NONE = "none"
    """Not (yet) in the cluster's configuration."""


class LinkView(Schema):
    """The way from this peer's tasks to those of another node."""

    node: str
    way: str
    """Through the kernel: `route`, `vxlan` (both in clear) or `wireguard`. Through the traffic processes: `tls`."""
    mtu: int | None = None
    """Of a way through the kernel."""
    why_not_direct: str = ""
    """Where this peer has `proxy.direct`, and uses a relay all the same."""


class StatusView(Schema):
    cluster: str
    node: str
    node_id: str
    version: str
    revision: int
    term: int
    role: RaftRole
    leader: str | None
    """The leader's node name; null while none is known."""
    voters: list[str]
    nodes_alive: int
    nodes_total: int
    services: int
    tasks_wanted: int
    tasks_ready: int
    feature_level: int = 1
    """What all members understand; it rises when the last of them is upgraded."""
    links: list[LinkView] = Field(default_factory=list)
    problems: list[str]
    """What keeps this peer or the cluster from being as declared, a line each."""


EVENTS_TYPE = "text/event-stream"


class EventView(Schema):
    """One line of the event stream. Agreed changes carry the revision they made, observed ones that of the moment."""

    revision: int
    kind: str
    """`put` or `delete` (agreed), `task` or `node` (observed); `compacted` when the stream ends with a gap."""
    key: str
    message: str
    at: float


class TaintView(Schema):
    key: str
    value: str = ""
    effect: Literal["no-schedule", "no-execute"] = "no-schedule"


class DrainView(Schema):
    since: float
    deadline: float | None = None
    """Wall time after which what is left is stopped; null never does that."""
    left: dict[str, int] = Field(default_factory=dict)
    """By service or job: tasks that still run there. Empty: the node is drained."""
    waits_for: dict[str, str] = Field(default_factory=dict)
    """By service or job: why it is not gone yet, where there is more to it than a little time."""
    stop_grace_s: float = 0.0
    """The longest time that any of them may take to end once it is told to."""
    held_by_data: list[str] = Field(default_factory=list)
    """Services whose tasks keep running there because their data is there. Only a deadline stops them."""
    is_blocked: bool = False
    """Everything that can leave has left, and the drain cannot finish without a deadline."""


class NodeView(Schema):
    id: str
    name: str
    address: str
    liveness: str
    """What this peer's failure detector says: alive, suspect, dead, left."""
    status: str
    """What the leader last confirmed: up, down, left; empty before it did."""
    role: RaftRole
    node_role: str = ""
    """Its present role among the members: voter, or node (a worker). Empty while they share one key."""
    version: str = ""
    runtime: str = ""
    architecture: str = ""
    cpus: float = 0.0
    memory_bytes: int = 0
    devices: dict[str, int] = Field(default_factory=dict)
    """How many it has, by kind."""
    labels: dict[str, str] = Field(default_factory=dict)
    """Its own, and those that were set at run time, which win."""
    tasks: int = 0
    """Tasks assigned to it that are to run."""
    cordoned: bool = False
    taints: list[TaintView] = Field(default_factory=list)
    drain: DrainView | None = None
    """While everything is to leave it, and until it is uncordoned."""
    data: list[str] = Field(default_factory=list)
    """The volumes and host paths that pin replicas to this node. Removing the node gives them up."""
    problems: list[str] = Field(default_factory=list)
    """What keeps it from its work now; empty when all is well."""


class RoleChange(Schema):
    role: Literal["node", "voter"]


class RightsReply(Schema):
    """Of a change of a node's role, and of its removal."""

    revision: int
    warnings: list[str] = Field(default_factory=list)


class CarriedView(Schema):
    """A port that a node's proxy serves, and one of the tasks that it leads to."""

    port: str
    """With its address where that is not the node's own, as those of services are: these are here once a task has
    connected to them."""
    service: str
    clients: int
    """Of the port, at present."""
    task: str = ""
    """Empty where no task serves."""
    node: str = ""
    """Where the task is."""
    active: int = 0
    """Connections to it, or clients of a UDP port, at present."""
    connected: int = 0
    failed: int = 0
    """Attempts; another task was tried then."""
    connect_ms: float = 0.0
    """What it takes to connect, on average."""
    state: str = ""
    """`passed over` after a failure; `silent` where nobody vouches for its node; `unready`; else it has its share:
    `direct` where the kernel has lately taken clients there (`proxy.direct`; they count in `connected` alone),
    or empty."""


class UnwantedTaintView(Request):
    key: str
    effect: Literal["no-schedule", "no-execute"] | None = None
    """Null means every effect."""


class NodeChange(Request):
    """What is absent stays as it is."""

    cordoned: bool | None = None
    """False also ends a drain."""
    labels: dict[str, str | None] = Field(default_factory=dict)
    """A label with null is removed."""
    taints: list[TaintView] = Field(default_factory=list)
    """To be added; each replaces the one of the same key and effect."""
    untaint: list[UnwantedTaintView] = Field(default_factory=list)


class DrainRequest(Request):
    deadline_s: float | None = Field(default=None, ge=0, allow_inf_nan=False)
    """In so many seconds what is left there is stopped, whatever it costs; null never does that."""


MOVES_MAX = 50


class RebalanceRequest(Request):
    dry_run: bool = False
    """Only show."""
    moves_max: int = Field(default=MOVES_MAX, ge=1, le=MOVES_MAX)


class MoveView(Schema):
    task: str
    service: str
    source: str
    target: str
    why: str


class RebalanceReply(Schema):
    revision: int
    moves: list[MoveView]


class VoterView(Schema):
    """A member of the consensus, or a node that is on the list of voters and no member yet."""

    id: str
    name: str
    role: RaftRole
    votes: bool
    listed: bool
    """It is on the list that people made."""
    zone: str
    health: str
    """`healthy`; `behind` or `silent` while it lives but its log is late or it does not answer the leader; else
    `suspect`, `dead`, `left`, `unknown`."""
    match_index: int | None
    """It has the log up to here on its disk; null where no leader says so."""
    lag: int | None
    """Entries that the leader's log has more."""


class VotersView(Schema):
    automatic: bool
    """The leader chooses the voters; false while people have listed them."""
    listed: list[str]
    changing: bool
    """The voters before and after a change both have to agree at this moment."""
    term: int
    leader: str | None
    last_index: int | None
    problem: str
    """Why the voters are not as listed, or can't be changed; empty when all is well."""
    items: list[VoterView]


class VotersRequest(Request):
    voters: list[str] | None
    """Names or ids of the nodes that are to vote; null leaves it to the leader."""


class VotersReply(Schema):
    revision: int
    warnings: list[str] = Field(default_factory=list)
