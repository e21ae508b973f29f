"""Models for cluster status, events, nodes and Raft voters."""

from typing import Literal

from pydantic import Field

from swarmlet.api.schema import ApiModel, LossReport, RaftRole, RequestModel
from swarmlet.api.schema.nodes import TaintView
from swarmlet.model.warnings import WarningText


class OutageView(ApiModel):
    """The nodes that are absent, and the services that they affect, as seen by the responding node."""

    has_quorum: bool
    nodes: list[str]
    down: list[str]
    """The ids of the services that do not serve."""
    degraded: list[str]
    """The services that serve with too few tasks."""
    blocked: list[str]
    """The jobs and services whose runs or updates wait."""
    problem: str
    """The one entry of the status's problems that covers all this."""


class StatusView(ApiModel):
    """A summary of the cluster as seen by the responding node."""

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
    tasks_desired: int
    """This count and `tasks_ready` exclude jobs and services that have finished."""
    tasks_ready: int
    feature_level: int = 1
    """The feature level that all members support. It rises when the last member is upgraded."""
    platforms: list[str] = Field(default_factory=list)
    """The platforms of the nodes, such as `linux/amd64`."""
    builders: dict[str, str] = Field(default_factory=dict)
    """For each platform that a live voter with Podman has, the name of the voter that remote builds use."""
    needing_reboot: list[str] = Field(default_factory=list)
    """The names of the nodes whose hosts need a reboot."""
    reboot_activity: str = ""
    """What the rolling reboot is doing, if one is in progress."""
    problems: list[str]
    """The current problems of this node and the cluster, one line for each cause."""
    outage: OutageView | None = None
    notes: list[str] = Field(default_factory=list)
    """Standing conditions that may be intended, such as a certificate that browsers do not trust."""


EVENTS_TYPE = "text/event-stream"


class EventView(ApiModel):
    """One cluster event. `revision` is the one that a committed change created, or else the current one."""

    revision: int
    kind: str
    """`put` or `delete` (committed), `task` or `node` (observed), or `compacted` if the stream ends with a gap."""
    key: str
    message: str
    at: float


class RoleChange(ApiModel):
    """A request to promote or demote a node."""

    role: Literal["node", "voter"]


class RoleChangeReply(LossReport):
    """The result of changing a node's role or removing it."""

    revision: int
    warnings: list[WarningText] = Field(default_factory=list)


class ProxyTrafficView(ApiModel):
    """Traffic statistics for one proxied port and one of its backend tasks."""

    port: str
    """The port, with its address if that is not the node's own. Service IPs appear once a task has connected to them.
    """
    service: str
    clients: int
    """The port's current number of clients."""
    task: str = ""
    """The backend task. Empty if the port has none."""
    node: str = ""
    """The backend task's node."""
    active: int = 0
    """The current connections to the task, or clients for a UDP port."""
    connected: int = 0
    failed: int = 0
    """Failed connection attempts, each of which was retried on another task."""
    connect_ms: float = 0.0
    """The average time to connect."""
    state: str = ""
    """`passed over` after a failure, `silent` if its node's agent is unreachable, or `unready`.

    Empty if it receives traffic.
    """


class TaintRemoval(RequestModel):
    """A taint to remove from a node."""

    key: str
    effect: Literal["no-schedule", "no-execute"] | None = None
    """Null means every effect."""


class NodeChange(RequestModel):
    """A partial update of a node. Omitted fields are unchanged."""

    cordoned: bool | None = None
    """False also ends a drain."""
    labels: dict[str, str | None] = Field(default_factory=dict)
    """Labels to set. A null value removes the label."""
    taints: list[TaintView] = Field(default_factory=list)
    """Taints to add. Each replaces an existing taint with the same key and effect."""
    untaint: list[TaintRemoval] = Field(default_factory=list)
    ssh: str | None = Field(default=None, max_length=320, pattern=r"^[!-~]*$")
    """The node's SSH destination, `[USER@]HOST[:PORT]`. An empty string removes it."""


class DrainRequest(RequestModel):
    """A request to drain a node."""

    deadline_s: float | None = Field(default=None, ge=0, allow_inf_nan=False)
    """Seconds after which remaining tasks are stopped regardless of availability. Null means never."""


MOVES_MAX = 50


class RebalanceRequest(RequestModel):
    """A request to rebalance tasks across nodes."""

    moves_max: int = Field(default=MOVES_MAX, ge=1, le=MOVES_MAX)


class TaskMoveView(ApiModel):
    """The move of one task to another node."""

    task: str
    service: str
    source: str
    target: str
    why: str


class RebalanceReply(LossReport):
    """The task moves of a rebalance."""

    revision: int
    moves: list[TaskMoveView]


class VoterView(ApiModel):
    """A Raft member, or a node that is listed as a voter but is not a member yet."""

    id: str
    name: str
    role: RaftRole
    votes: bool
    listed: bool
    """True if the node is on the operator's list of voters."""
    zone: str
    health: str
    """`healthy`, `behind`, `silent`, `suspect`, `dead`, `left` or `unknown`.

    `behind` means that its log lags, and `silent` that it is alive but does not respond to the leader.
    """
    match_index: int | None
    """The last log index that the node has persisted. Null if the leader did not report it."""
    lag: int | None
    """The number of entries by which its log trails the leader's."""


class VotersView(ApiModel):
    """The Raft membership and its status."""

    automatic: bool
    """True if the leader chooses the voters, false if an operator has listed them."""
    listed: list[str]
    changing: bool
    """True during a membership change (joint consensus)."""
    term: int
    leader: str | None
    last_index: int | None
    problem: str
    """Why the voters differ from the list or cannot be changed. Empty if there is no problem."""
    items: list[VoterView]


class VotersRequest(RequestModel):
    """A request to set the Raft voters."""

    voters: list[str] | None
    """The names or ids of the voters. Null lets the leader choose."""


class VotersReply(ApiModel):
    """The result of setting the Raft voters."""

    revision: int
    warnings: list[WarningText] = Field(default_factory=list)
