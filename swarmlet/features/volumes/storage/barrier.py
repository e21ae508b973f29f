"""The barrier with which the nodes of a set of snapshots agree on one instant, without clocks.

One node, the coordinator, has a link to each of the others. At every stage they report to it, and it releases them
once all have. A node reports `FROZEN` after its writers are frozen, and thaws them only after its release. All writers
are therefore frozen at the moment when the coordinator has the last report, and every node captures that state.

A set never combines different attempts. The links are the attempt: a node that leaves it cannot return, and none
completes its snapshots before all have reached `COMPLETE`. A node that has completed them joins no later attempt,
which then cannot pass its first stage.
"""

import asyncio
import time
from collections.abc import Mapping
from enum import StrEnum

from pydantic import Field

from swarmlet._util.channel import run_all
from swarmlet.features.volumes.errors import TransferFailed
from swarmlet.features.volumes.storage.freezing import Work
from swarmlet.features.volumes.storage.link import Link
from swarmlet.model.frozen import FrozenModel


class Stage(StrEnum):
    """What a node has done."""

    COPIED = "copied"
    """It has copied all that it can while the writers run."""
    READY = "ready"
    """Nothing else can delay its freeze. No writer is frozen yet, so a node that is late pauses nobody."""
    FROZEN = "frozen"
    COMPLETE = "complete"
    """It has thawed its writers, and has written its copies to disk."""


STAGE_TIMEOUTS_S = {Stage.READY: 20.0, Stage.FROZEN: 5.0}
"""The limits of the waits that block other freezes, or the writers. The other stages have the links' limit."""


class Arrival(FrozenModel):
    """A node's report to the coordinator, or the coordinator's release of all nodes."""

    stage: Stage
    at: float = Field(allow_inf_nan=False)
    """The sender's Unix time. It only labels the snapshots."""


class Barrier:
    """One node's side of one attempt to capture a set. All methods raise `StorageError` if another node fails."""

    def __init__(self, links: Mapping[str, Link], *, is_coordinator: bool) -> None:
        """`links` has the coordinator's link to each other node, or a node's link to the coordinator, by node name."""
        self._links = links
        self._is_coordinator = is_coordinator
        self.frozen_at = 0.0
        """The coordinator's Unix time at which all writers were frozen. It is the same on every node."""
        self.is_complete = False
        """All nodes have passed the last stage, so this one no longer depends on the others."""

    async def wait(self, stage: Stage) -> None:
        """Wait until all nodes have reached a stage."""
        # Host clock: snapshots expire by it, also on a node that is cut off.
        arrival = Arrival(stage=stage, at=time.time())
        if self._is_coordinator:
            await run_all(*(self._receive(node, stage) for node in self._links))
            # Host clock: as above.
            release = Arrival(stage=stage, at=time.time())
            await run_all(*(link.send(release) for link in self._links.values()))
        else:
            [(coordinator, link)] = self._links.items()
            await link.send(arrival)
            release = await self._receive(coordinator, stage)

        if stage is Stage.FROZEN:
            self.frozen_at = release.at
        self.is_complete = stage is Stage.COMPLETE

    async def run_frozen(self, capture: Work) -> None:
        """Capture this node's data, and return once all nodes have been frozen too. Call it during the freeze."""

        async def run_capture() -> None:
            await capture()

        # The data cannot change, so the capture need not wait for the others.
        await run_all(self.wait(Stage.FROZEN), run_capture())

    async def _receive(self, node: str, stage: Stage) -> Arrival:
        link = self._links[node]
        timeout_s = STAGE_TIMEOUTS_S.get(stage, link.stall_timeout_s)
        if not self._is_coordinator:
            timeout_s += 1  # lets the coordinator name the node that is late
        try:
            async with asyncio.timeout(timeout_s):
                arrival = await link.receive(Arrival)
        except TimeoutError:
            raise TransferFailed(f"node {node} did not reach the stage '{stage}' of the snapshot in time") from None
        except TransferFailed as error:
            raise TransferFailed(f"node {node} has left the snapshot: {error}") from None
        if arrival.stage is not stage:
            raise TransferFailed(f"node {node} is at another stage of the snapshot")
        return arrival
