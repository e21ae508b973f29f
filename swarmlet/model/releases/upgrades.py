"""The record of the cluster's latest upgrade. It is the only source from which a node installs code."""

from enum import StrEnum

from pydantic import Field

from swarmlet.model.frozen import StoredModel
from swarmlet.model.ids import NodeId
from swarmlet.model.releases.archives import StoredRelease
from swarmlet.model.texts import EncryptedText, PublicName

UPGRADES = "upgrades/"
UPGRADE_KEY = UPGRADES + "cluster"


class UpgradeState(StrEnum):
    """The state of an upgrade as a whole."""

    RUNNING = "running"
    ROLLING_BACK = "rolling-back"
    SUCCEEDED = "succeeded"
    ROLLED_BACK = "rolled-back"


class UpgradeOrder(StrEnum):
    """The leader's order to one node."""

    STAGE = "stage"
    """Download and install the release, without running it yet."""
    SWITCH = "switch"
    """Run the release on trial: the node reverts by itself if the agent fails."""
    KEEP = "keep"
    """End the trial, and keep the new release."""
    REVERT = "revert"


class Upgrade(StoredModel, key=UPGRADE_KEY):
    """A rolling upgrade, with everything that a new leader needs to resume it."""

    id: PublicName
    release: StoredRelease
    settle_s: float
    """How long a node must stay healthy before the next one is upgraded."""
    health_timeout_s: float
    """How long a node may take to become healthy."""
    step_started_at: float
    state: UpgradeState = UpgradeState.RUNNING
    orders: dict[NodeId, UpgradeOrder] = Field(default_factory=dict)
    node: NodeId | None = None
    """The node that the current step changes."""
    activity: EncryptedText = ""
    """What the current step is doing or waiting for, as shown to the user."""
    failure: EncryptedText = ""

    @property
    def is_active(self) -> bool:
        """Whether the leader still drives it."""
        return self.state in (UpgradeState.RUNNING, UpgradeState.ROLLING_BACK)

    @property
    def problem(self) -> str:
        """The message about a failed upgrade; empty if it has not failed."""
        outcome = "is being rolled back" if self.is_active else "was rolled back"
        return f"the upgrade to {self.release.id} {outcome}: {self.failure}" if self.failure else ""
