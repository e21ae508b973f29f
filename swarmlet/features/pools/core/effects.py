"""The results of an autoscaler pass: transactions, provider calls and explanations."""

from enum import StrEnum

from msgspec import Struct

from swarmlet.features.machines.providers.interface import Server
from swarmlet.model.authority import JoinToken
from swarmlet.model.identity import NodeRole
from swarmlet.model.machines import Machine, NodePool
from swarmlet.model.observed import ZONE_LABEL
from swarmlet.model.transaction import Transaction, build_write

POOL_LABEL = "swarmlet.pool"
MACHINE_LABEL = "swarmlet.machine"
CREATE_START_S = 30.0
"""How long after a machine's record is written its `create_server` call may still be started.

A later leader relies on this limit to know when a server can no longer appear.
"""


class ProblemKind(StrEnum):
    """A condition that needs an operator."""

    PROVIDER_FAILING = "provider-failing"
    DELETION_FAILING = "deletion-failing"
    PURCHASE_FAILED = "purchase-failed"
    """A server could not be created, or never joined."""
    DEMAND_UNMET = "demand-unmet"
    """A pool could run pending tasks, but it is at a cap or sold out, or its new node refused them."""
    REMOVAL_BLOCKED = "removal-blocked"
    NODES_UNREACHABLE = "nodes-unreachable"
    UNKNOWN_SERVER = "unknown-server"


class Decision(Struct, frozen=True):
    """An explanation of what the autoscaler does for a pool, or why it does nothing."""

    pool: str
    message: str
    machine: str = ""
    """The ID of the machine that it concerns, if any."""
    problem: ProblemKind | None = None
    service: str = ""
    """The service whose pending tasks get no machine, if any."""


class ListServers(Struct, frozen=True):
    """A call that lists the cluster's servers at a pool's provider."""

    pool: str
    started_at: float


class DeleteServer(Struct, frozen=True):
    """A call that deletes a server. The decision to delete it is already committed to the store."""

    pool: str
    server: Server


class Purchase(Struct, frozen=True):
    """A new machine: its record must be committed first, and then its server is created."""

    pool: NodePool
    machine: Machine
    guard: Transaction
    """A write to the pool's history. It conflicts with concurrent purchases and pool changes, so the caps hold."""

    def build_transaction(self, token: JoinToken) -> Transaction:
        """Return the transaction that stores the machine and its join token, restricted to this machine."""
        token_restrictions = {
            "role": NodeRole.NODE,
            "labels": build_node_labels(self.pool, self.machine),
            "taints": self.pool.taints,
            "uses": 1,
            "expires_at": self.machine.since + self.pool.join_timeout_s,
        }
        machine = self.machine.model_copy(update={"join_token": token.id})
        return self.guard.merge(build_write(machine, None)).merge(
            build_write(token.model_copy(update=token_restrictions), None)
        )


class AutoscalerResult(Struct, frozen=True):
    """The work that the caller must carry out after one autoscaler pass."""

    transactions: tuple[Transaction, ...] = ()
    calls: tuple[ListServers | DeleteServer, ...] = ()
    purchase: Purchase | None = None
    decisions: tuple[Decision, ...] = ()
    wake_at: float | None = None
    """The Unix time at which a timer requires the next pass."""


def build_node_labels(pool: NodePool, machine: Machine) -> dict[str, str]:
    """Return the labels of a machine's node. Its zone is its location, unless the pool sets one."""
    zone = {ZONE_LABEL: machine.offer.location} if machine.offer.location else {}
    return {**zone, **pool.labels, POOL_LABEL: pool.name, MACHINE_LABEL: machine.id}
