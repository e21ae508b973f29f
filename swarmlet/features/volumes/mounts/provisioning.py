"""The RPC with which a node registers its image's volumes, and reports that it has created a task's volumes.

Workers cannot write the cluster state, so the leader builds the transaction. It accepts only the caller's own tasks,
and marks only volumes as provisioned that the request names. A repeated or delayed request is therefore harmless.
"""

from collections.abc import Iterable

from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.cluster.raft.voter_clocks import VoterClocks
from swarmlet.cluster.transport import EMPTY, PeerNetwork, Rpc, TrustLevel
from swarmlet.errors import SwarmletError
from swarmlet.model.frozen import FrozenModel
from swarmlet.model.ids import NodeId, TaskId, VolumeId
from swarmlet.model.state import ClusterState
from swarmlet.model.transaction import Transaction
from swarmlet.model.volumes import Delivery
from swarmlet.workloads.controllers.volumes.provisioning import build_delivery, build_provisioning, unregistered_targets

ATTEMPTS_MAX = 5


class ProvisioningFailed(SwarmletError):
    """The leader did not commit a provisioning request."""


class ProvisioningRequest(FrozenModel):
    """A node's report on the volumes of one of its tasks."""

    task: TaskId
    image_volumes: tuple[str, ...] = ()
    """The targets of the image's VOLUME instructions."""
    created: tuple[VolumeId, ...] = ()
    """The unprovisioned volumes whose copy or host path now exists on the node."""
    delivered: tuple[str, Delivery] | None = None
    """A volume's mount target, and the result of merging a deploy's files into that volume.

    If it is set, `image_volumes` and `created` are ignored.
    """


# A member reports only on its own tasks.
PROVISION_RPC = Rpc("volumes.provision", ProvisioningRequest, EMPTY, TrustLevel.MEMBER, timeout_s=10.0)


class ProvisioningRpc:
    """The client and the server of `PROVISION_RPC`."""

    def __init__(self, consensus: Consensus, network: PeerNetwork, clocks: VoterClocks) -> None:
        self._consensus = consensus
        self._clocks = clocks
        network.serve(PROVISION_RPC, self._serve)

    async def report(self, task: TaskId, image_volumes: Iterable[str], created: Iterable[VolumeId]) -> None:
        """Have the leader take a task's next provisioning step, and wait until this node has applied the result."""
        await self._call(ProvisioningRequest(task=task, image_volumes=tuple(image_volumes), created=tuple(created)))

    async def report_delivery(self, task: TaskId, target: str, result: Delivery) -> None:
        """Have the leader record a merge into one of a task's volumes, and wait until this node has applied that."""
        await self._call(ProvisioningRequest(task=task, delivered=(target, result)))

    async def _call(self, request: ProvisioningRequest) -> None:
        await self._consensus.leader_calls.call(PROVISION_RPC, request)
        await self._consensus.read_barrier(PROVISION_RPC.timeout_s)

    async def _serve(self, caller: NodeId, request: ProvisioningRequest) -> None:
        for _ in range(ATTEMPTS_MAX):
            step = _build_step(self._consensus.replica.state, caller, request, self._clocks.now())
            if step is None or (await self._consensus.submit(step)).succeeded:
                return
        raise ProvisioningFailed(f"the volumes of task {request.task} keep changing")


def _build_step(state: ClusterState, caller: NodeId, request: ProvisioningRequest, now: float) -> Transaction | None:
    """Return the transaction that records a node's report, or None if there is nothing to record yet."""
    if request.delivered:
        return build_delivery(state, caller, request.task, *request.delivered)
    step = build_provisioning(state, caller, request.task, now, request.image_volumes)
    task = state.tasks[request.task].value
    unprovisioned_ids = set()
    for ref in task.volumes.values():
        if not state.volumes[ref.name].value.is_provisioned:
            unprovisioned_ids.add(ref.id)
    # Commit if the image's volumes must be registered, or if the node has created all unprovisioned volumes.
    is_due = unregistered_targets(state, task, request.image_volumes) or unprovisioned_ids <= set(request.created)
    return step if step.operations and is_due else None
