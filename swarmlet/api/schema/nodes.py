"""The API's view of a node."""

from typing import Literal

from pydantic import Field

from swarmlet.api.schema import ApiModel, LossReport, RaftRole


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


class NodeView(LossReport):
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
    reboot_reason: str = ""
    """Why the host needs a reboot. Empty if it does not."""
    reboot_step: str = ""
    """`evacuating`, `rebooting` or `recovering` during its turn in a rolling reboot, and otherwise empty."""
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
