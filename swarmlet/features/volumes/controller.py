"""The leader's duty for volumes: run the pure core on each change, and commit its decisions."""

import time
from collections.abc import Callable
from math import inf

from swarmlet._util.backoff import Backoff
from swarmlet.cluster.duty import LeaderDuty, StepResult, Term
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.features.volumes.core.failover import start_failovers
from swarmlet.features.volumes.core.maintenance import maintain_volumes
from swarmlet.features.volumes.core.operations import are_volumes_readable
from swarmlet.features.volumes.core.progress import Decisions, advance_operations
from swarmlet.model.exclusive import ExclusiveTaskLeases
from swarmlet.workloads.controllers.outcome import ControllerSettings, ReconcileInput

RESYNC_S = 5.0
PAUSE_S = 0.02
"""Batches the changes of a busy cluster into fewer passes."""
RETRY = Backoff(initial_s=0.5, max_s=5.0)
MAINTENANCE_INTERVAL_S = 1.0
"""Maintenance looks at all services, so it does not run on every change."""


class VolumeController:
    """Starts and advances volume operations."""

    def __init__(
        self, consensus: Consensus, membership: Memberlist, leases: Callable[[float], ExclusiveTaskLeases]
    ) -> None:
        self._consensus = consensus
        self._membership = membership
        self._leases = leases
        self.settings = ControllerSettings()

    def build_duty(self) -> LeaderDuty:
        """Return the duty that manages volumes."""
        return LeaderDuty(
            name="volume_operations",
            purpose="manage volumes",
            begin=lambda term: _Passes(lambda: self._build_input(term)).step,
            has_work=lambda state: (state.volumes or state.volume_operations) and are_volumes_readable(state),
            signals=(self._membership.changed,),
            pause_s=PAUSE_S,
            interval_s=RESYNC_S,
            retry=RETRY,
        )

    def _build_input(self, term: Term) -> ReconcileInput:
        now = term.now()
        return ReconcileInput(
            term.state,
            self._membership.observed(),
            now,
            voters=self._consensus.raft.membership.voters,
            leases=self._leases(now),
            settings=self.settings,
            clock_jumped_at=term.clocks.clock_jumped_at,
        )


class _Passes:
    """The controller's passes during one leadership term."""

    def __init__(self, build_input: Callable[[], ReconcileInput]) -> None:
        self._build_input = build_input
        self._maintained_at = -inf
        self._last_maintenance = Decisions()
        """The latest maintenance's decisions, whose problems are also reported by passes that skip maintenance."""

    async def step(self) -> StepResult:
        """Advance operations and start failovers, and run the routine maintenance if it is due."""
        inputs = self._build_input()
        urgent = Decisions()
        routine = Decisions()
        advance_operations(inputs, urgent)
        start_failovers(inputs, urgent)

        if time.monotonic() - self._maintained_at >= MAINTENANCE_INTERVAL_S:
            maintain_volumes(inputs, routine)
            self._last_maintenance = routine
            self._maintained_at = time.monotonic()
        else:
            # The maintenance is skipped in this pass, so ask for a later pass, even if nothing else changes.
            urgent.wake_at.append(inputs.now + MAINTENANCE_INTERVAL_S)

        return StepResult(
            urgent.transactions + routine.transactions,
            min(urgent.wake_at, default=inf),
            urgent.problems + self._last_maintenance.problems,
            urgent.faults | self._last_maintenance.faults,
        )
