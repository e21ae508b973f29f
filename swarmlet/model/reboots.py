"""The record of the cluster's latest rolling reboot. It is the only source of a node's order to reboot."""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import NodeId, ServiceId
from swarmlet.model.texts import EncryptedText, PublicName

REBOOTS = "reboots/"
REBOOT_KEY = REBOOTS + "cluster"


class RebootStep(StrEnum):
    """How far a node's reboot has come."""

    WAITING = ""
    """Nothing has been done to the node."""
    EVACUATING = "evacuating"
    """Its stateless tasks, floating IPs and leadership move to other nodes."""
    REBOOTING = "rebooting"
    """It has the order to reboot, and has not returned yet."""
    RECOVERING = "recovering"
    """It has returned, and its tasks and volumes are catching up."""

    @property
    def refuses_tasks(self) -> bool:
        """Whether the node is treated as cordoned."""
        return self in (self.EVACUATING, self.REBOOTING)

    @property
    def excuses_absence(self) -> bool:
        """Whether the node and its data are expected to be unavailable, so that nothing may take over from them."""
        return self in (self.REBOOTING, self.RECOVERING)


class HealthBaseline(FrozenModel):
    """The parts of the cluster that worked before a node's turn, and so must work again afterwards."""

    ready_counts: dict[ServiceId, int] = Field(default_factory=dict)
    """The number of ready tasks of each service that had any."""
    volumes: tuple[PublicName, ...] = ()
    """The volumes with a copy on the node that had all their copies."""
    had_node_problems: bool = False


class Reboot(StoredModel, key=REBOOT_KEY):
    """A rolling reboot, with everything that a new leader needs to resume it."""

    id: PublicName
    nodes: tuple[NodeId, ...]
    """The nodes to reboot, in order."""
    accepted_downtime: tuple[ServiceId, ...] = ()
    """The services that may be without a ready task while a host is away."""
    accepts_quorum_loss: bool = False
    health_timeout_s: float
    """The time limit for preparing a node, for its return, and for its recovery."""
    rebooted: tuple[NodeId, ...] = ()
    is_aborted: bool = False
    failure: EncryptedText = ""

    node: NodeId | None
    """The node whose turn it is, which the remaining fields describe. None once the reboot has ended."""
    step: RebootStep = RebootStep.WAITING
    step_started_at: float
    activity: EncryptedText = ""
    """What the step is doing or waiting for, as shown to the user."""
    baseline: HealthBaseline = HealthBaseline()
    boot_id: PublicName = ""
    """The boot that the order applies to, so that the host does not obey it again after its return."""
    downtime: tuple[ServiceId, ...] = ()
    """The services that are down while this node is away."""
    healthy_since: float | None = None

    @property
    def is_active(self) -> bool:
        """Whether the leader still drives it."""
        return self.node is not None

    @property
    def problem(self) -> str:
        """The message about a failed reboot; empty if it has not failed."""
        return f"the rolling reboot has stopped: {self.failure}" if self.failure else ""
