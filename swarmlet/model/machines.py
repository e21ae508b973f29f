"""Node pools, and the machines that the cluster creates in them.

A machine moves through requested, created, joined, draining and deleting, and then its record is removed.

Invariants:
- Each intent is committed before the provider is called, so a new leader can finish it.
- A server's name and tags carry the cluster's ID and the machine's ID. Only such servers are ever deleted, by ID.
- A machine counts against its pool's caps until the provider has confirmed that its server is gone.

Hosts that were added over SSH or joined by hand have no machine record, and are never removed automatically.
"""

from enum import StrEnum
from typing import Annotated

from pydantic import Field

from swarmlet.model.frozen import FrozenModel, StoredModel
from swarmlet.model.ids import NO_NODE, NodeId, ServiceId
from swarmlet.model.secrets import Ciphertext
from swarmlet.model.service.placement import Taint
from swarmlet.model.texts import EncryptedJson, EncryptedText, PublicName

NODE_POOLS = "node-pools/"
NODE_POOL_HISTORIES = "node-pool-histories/"
MACHINES = "machines/"
SERVER_TAGS = "server-tags/"
POOL_MACHINES_MAX = 100

PoolName = Annotated[PublicName, Field(pattern=r"^[a-z]([a-z0-9-]{0,22}[a-z0-9])?$")]


class ProviderKind(StrEnum):
    """A source of servers."""

    HETZNER = "hetzner"
    EC2 = "ec2"
    COMMAND = "command"


class MachineOffer(FrozenModel):
    """A server size that a provider offers in one location."""

    size: PublicName
    location: PublicName = ""
    cpus: float = Field(gt=0)
    memory_bytes: int = Field(gt=0)
    architecture: PublicName = "amd64"
    hourly_cost: float | None = Field(default=None, ge=0)
    """In the provider's currency. None if unknown; a pool with a cost cap cannot use such an offer."""


class ServerTag(StoredModel, key=SERVER_TAGS + "cluster"):
    """The ID by which providers know this cluster's servers. It is created with the first pool, and never changes."""

    value: PublicName
    """Random, because clusters may share a name and an account."""


class NodePool(StoredModel, key=NODE_POOLS + "{name}"):
    """A group of worker nodes that the cluster creates and deletes through one provider."""

    name: PoolName
    provider: ProviderKind
    settings: dict[PublicName, EncryptedJson] = Field(default_factory=dict)
    """The provider's settings, such as the image and network. They contain no credentials."""
    credentials: Ciphertext | None = None
    offers: tuple[MachineOffer, ...]
    """The allowed sizes and locations, as the provider described them when the pool was saved."""
    min_count: int = Field(default=0, ge=0, le=POOL_MACHINES_MAX)
    max_count: int = Field(ge=0, le=POOL_MACHINES_MAX)
    max_hourly_cost: float | None = Field(default=None, ge=0)
    labels: dict[PublicName, PublicName] = Field(default_factory=dict)
    taints: tuple[Taint, ...] = ()
    scale_down_after_s: float = Field(default=600.0, ge=0)
    """How long a node must be underused before it is drained."""
    join_timeout_s: float = Field(default=900.0, gt=0)
    """How long a new server has to join before it is deleted."""
    is_dry_run: bool = False
    """Whether the autoscaler only explains its decisions for this pool."""
    is_removed: bool = False
    """The user has removed the pool. The autoscaler deletes its machines, and then this record."""


class PurchaseFailure(FrozenModel):
    """The latest of a series of failed attempts to get a working node."""

    count: int
    at: float
    reason: EncryptedText


class NodePoolHistory(StoredModel, key=NODE_POOL_HISTORIES + "{name}"):
    """The autoscaler's record of a pool's past, which must survive leader changes."""

    name: PoolName
    pool_revision: int = 0
    """The store revision of the `NodePool` when these failures occurred. Changing the pool thus resets them."""
    failure: PurchaseFailure | None = None
    offer_failures: dict[PublicName, PurchaseFailure] = Field(default_factory=dict)
    """Keyed by size and location."""
    unsatisfied: dict[PublicName, EncryptedText] = Field(default_factory=dict)
    """Why a newly bought node could not run the tasks that it was bought for.

    The key is a hash of the server size and the tasks' requirements.
    """
    retired: tuple[PublicName, ...] = ()
    """The IDs of the most recently removed machines, oldest first. A server that appears later with one is deleted."""


class MachineState(StrEnum):
    """A step in a machine's life."""

    REQUESTED = "requested"
    """The provider may or may not have created the server."""
    CREATED = "created"
    JOINED = "joined"
    DRAINING = "draining"
    DELETING = "deleting"
    """The provider may or may not have deleted the server."""


class Machine(StoredModel, key=MACHINES + "{id}"):
    """A server of a node pool, from the intent to create it until it is confirmed gone."""

    id: PublicName
    pool: PoolName
    offer: MachineOffer
    state: MachineState
    since: float
    """Unix time at which it entered its state."""
    reason: EncryptedText
    """Why it entered its state."""
    server_id: PublicName = ""
    """The provider's ID of the server, once known."""
    join_token: PublicName = ""
    """The ID of its single-use join token, which labels its node with the machine's ID."""
    node: NodeId = NO_NODE
    bought_for: tuple[ServiceId, ...] = ()
    """The services whose pending tasks it was expected to run."""
    aborted_drains: int = 0

    @property
    def name(self) -> str:
        """The name of its server and its node."""
        return f"{self.pool}-{self.id}"
