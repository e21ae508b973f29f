"""Models for cluster status, events, nodes and Raft voters."""

from typing import Literal

from pydantic import Field

from swarmlet.api.schema import ApiModel, RaftRole, RequestModel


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
    problems: list[str]
    """The current problems of this node and the cluster, one line each."""


EVENTS_TYPE = "text/event-stream"


class EventView(ApiModel):
    """One cluster event. `revision` is the one that a committed change created, or else the current one."""

    revision: int
    kind: str
    """`put` or `delete` (committed), `task` or `node` (observed), or `compacted` if the stream ends with a gap."""
    key: str
    message: str
    at: float


class TaintView(ApiModel):
    """A node taint, which repels tasks that do not tolerate it."""

    key: str
    value: str = ""
    effect: Literal["no-schedule", "no-execute"] = "no-schedule"


class DrainView(ApiModel):
    """The progress of a node's drain."""

    since: float
    deadline: float | None = None
    """The Unix time at which remaining tasks are stopped. Null means never."""
    left: dict[str, int] = Field(default_factory=dict)
    """The number of remaining tasks by service or job. Empty when the node is drained."""
    waits_for: dict[str, str] = Field(default_factory=dict)
    """What delays each service or job, if there is a specific reason."""
    stop_grace_s: float = 0.0
    """The longest stop grace period of the remaining tasks."""
    pinned_by_data: list[str] = Field(default_factory=list)
    """Services whose tasks stay because their data is on this node. Only a deadline stops them."""
    moving_volumes: dict[str, str] = Field(default_factory=dict)
    """The progress of each volume that has yet to leave the node."""
    moving_blobs: int = 0
    """The number of blobs of pushed images that have yet to be copied to another node."""
    staying_volumes: dict[str, str] = Field(default_factory=dict)
    """The reason for each volume that cannot leave the node."""
    is_blocked: bool = False
    """True if all movable tasks have left and the drain cannot finish without a deadline."""


class NodeView(ApiModel):
    """A node and its status."""

    id: str
    name: str
    address: str
    other_addresses: list[str] = Field(default_factory=list)
    """Each peer uses one of the node's addresses that works, and prefers private ones."""
    is_outbound_only: bool = False
    """Whether it accepts no connections, as behind a home router. It then opens them itself, and does not vote."""
    liveness: str
    """The status according to the responding node's failure detector: alive, suspect, dead or left."""
    status: str
    """The status last committed by the leader: up, down or left. Empty until then."""
    round_trip_ms: int | None = None
    """The round-trip time from the responding node. Null if it is under 5 ms or not measured yet."""
    role: RaftRole
    node_role: str = ""
    """`voter`, or `node` for a worker. Empty while the members share one key."""
    version: str = ""
    runtime: str = ""
    architecture: str = ""
    cpus: float = 0.0
    memory_bytes: int = 0
    cpus_used: float | None = None
    """The sum over its tasks, like `memory_used_bytes`. Null if the node is not alive or has not reported it."""
    memory_used_bytes: int | None = None
    devices: dict[str, int] = Field(default_factory=dict)
    """The number of devices by kind."""
    labels: dict[str, str] = Field(default_factory=dict)
    """The configured labels, overridden by those set through the API."""
    ssh: str = ""
    """The SSH destination through which `swarmlet machine` set the node up. Empty if it joined in another way."""
    tasks: int = 0
    """The number of tasks that should be running on the node."""
    cordoned: bool = False
    taints: list[TaintView] = Field(default_factory=list)
    drain: DrainView | None = None
    """Set from the start of a drain until the node is uncordoned."""
    data: list[str] = Field(default_factory=list)
    """The volumes whose primary is this node. If it is removed, their services wait until they are restored."""
    retained_data: list[str] = Field(default_factory=list)
    """Descriptions of the backups, snapshots and former volume content on the node, which a drain does not move."""
    last_blob_copies: int = 0
    """The number of blobs of pushed images that no other node holds."""
    problems: list[str] = Field(default_factory=list)
    """The node's current problems. Empty if it is healthy."""

    @property
    def argument(self) -> str:
        """The name that commands take."""
        return self.name


class RoleChange(ApiModel):
    """A request to promote or demote a node."""

    role: Literal["node", "voter"]


class RoleChangeReply(ApiModel):
    """The result of changing a node's role or removing it."""

    revision: int
    warnings: list[str] = Field(default_factory=list)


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


class RebalanceReply(ApiModel):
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
    warnings: list[str] = Field(default_factory=list)
