"""Measure volumes for a request that would delete them."""

from collections.abc import Sequence
from contextlib import suppress

from swarmlet._util.channel import run_all
from swarmlet.api.agent_context import AgentContext
from swarmlet.errors import SwarmletError
from swarmlet.features.volumes.calls import VolumeCalls
from swarmlet.features.volumes.losses import Measurement, list_deletion_losses
from swarmlet.features.volumes.snapshots.estimates import estimate_snapshot
from swarmlet.model.losses import Loss
from swarmlet.model.volume_claims import users_of
from swarmlet.model.volumes import MANAGED_CLASSES, Volume, VolumeRef
from swarmlet.workloads.controllers.volumes.data_nodes import is_available


class Measurements:
    """The measurements of one request. A volume that is missing from them counts as having data."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._by_ref = dict[VolumeRef, Measurement]()

    async def take(self, volumes: Sequence[Volume]) -> None:
        """Ask the volumes' nodes. Only voters may call this."""
        await run_all(*map(self._measure, volumes))

    def list_losses(self, volumes: Sequence[Volume]) -> list[Loss]:
        """Return what deleting volumes would lose now."""
        inputs = self._agent.take_snapshot().reconcile_input
        losses = []
        for volume in volumes:
            losses += list_deletion_losses(inputs, volume, self._by_ref.get(volume.ref, Measurement()))
        return losses

    async def _measure(self, volume: Volume) -> None:
        agent = self._agent
        inputs = agent.take_snapshot().reconcile_input
        if not (volume.volume_class in MANAGED_CLASSES and volume.is_provisioned and is_available(inputs, volume.node)):
            return
        # A task that ends after the measurement may still have written.
        has_tasks = bool(users_of(inputs.state, volume).tasks)
        (estimate,) = await estimate_snapshot(agent, [volume])
        is_empty = False
        with suppress(SwarmletError):  # a node of an older release lacks this call
            is_empty = not has_tasks and await agent.get(VolumeCalls).is_empty(volume.node, volume.ref)
        self._by_ref[volume.ref] = Measurement(estimate.size_bytes, is_empty)
