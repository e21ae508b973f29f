"""Rolling reboots of the cluster's hosts."""

import asyncio
from functools import partial

import structlog
from typing_extensions import override

from swarmlet._util.supervision import Loop
from swarmlet._util.waiting import wait_until
from swarmlet.agent.component import AgentComponent
from swarmlet.agent.components.cluster import ClusterComponent
from swarmlet.api.agent_context import AgentContext
from swarmlet.cluster.duty import LeaderDuty, StepResult, Term
from swarmlet.errors import SwarmletError
from swarmlet.features.machines.reboot.core import build_reboot_write, decide
from swarmlet.features.machines.upgrade.driver import POLL_INTERVAL_S, UpgradeDriver
from swarmlet.model.reboots import RebootStep
from swarmlet.node.host_reboot import read_boot_id, set_reboot_request
from swarmlet.workloads.controllers.outcome import ReconcileInput

SYNC_TIMEOUT_S = 3.0
log = structlog.get_logger()


class RebootsComponent(AgentComponent):
    """Follows this node's order to reboot, and gives the orders while this node leads."""

    def __init__(self, agent: AgentContext) -> None:
        self._cluster = agent.get(ClusterComponent)
        self._poller = agent.get(UpgradeDriver)

    @override
    def loops(self) -> list[Loop]:
        return [self._relay_orders]

    @override
    def duties(self) -> list[LeaderDuty]:
        duty = LeaderDuty(
            name="reboot",
            purpose="drive the reboot",
            begin=lambda term: partial(self._step, term),
            has_work=lambda state: state.reboot is not None and state.reboot.value.is_active,
            pause_s=POLL_INTERVAL_S,
            interval_s=POLL_INTERVAL_S,
        )
        return [duty]

    @override
    def problems(self) -> list[str]:
        stored = self._cluster.state.reboot
        if stored is None or not stored.value.problem:
            return []
        return [f"{stored.value.problem}; reboot again, or dismiss this: 'swarmlet machine reboot --abort'"]

    async def _step(self, term: Term) -> StepResult:
        """Run one round: poll the nodes, commit the next step, and start the moves that it asks for."""
        consensus = self._cluster.consensus
        stored = term.state.reboot
        assert stored is not None
        survey = await self._poller.survey()
        term.require_current()
        # The poll is void if the step or the voters have changed meanwhile.
        if term.state.reboot != stored or consensus.raft.membership.is_joint:
            return StepResult()

        state = term.state.copy()
        observed = self._cluster.membership.observed()
        jumped_at = term.clocks.clock_jumped_at
        inputs = ReconcileInput(
            state, observed, term.now(), voters=survey.voters, clock_jumped_at=jumped_at, leader=survey.leader
        )
        decision = await asyncio.to_thread(decide, stored.value, survey, inputs)
        reboot = decision.reboot
        if reboot != stored.value:
            reason = reboot.problem or f"reboot: {reboot.activity or 'a node has finished'}"
            if not await term.commit(build_reboot_write(state, reboot, reason)):
                return StepResult()
        if decision.successor is not None:
            consensus.transfer_leadership(decision.successor)
        return StepResult(decision.moves)

    async def _relay_orders(self) -> None:
        """Pass this node's order to systemd, and withdraw it if it ends without a reboot."""
        consensus = self._cluster.consensus
        while True:
            await wait_until(self._find_ordered_boot, consensus.replica.changed)
            boot_id = await asyncio.to_thread(read_boot_id)
            try:
                # A node that has been cut off may hold an order that the leader has given up long ago.
                await consensus.read_barrier(SYNC_TIMEOUT_S)
            except SwarmletError:
                await asyncio.sleep(POLL_INTERVAL_S)
                continue

            ordered_boot = self._find_ordered_boot()
            if ordered_boot == boot_id:
                log.warning("host_reboot_requested")
                await asyncio.to_thread(set_reboot_request, is_requested=True)
            await wait_until(partial(self._has_order_ended, ordered_boot), consensus.replica.changed)
            await asyncio.to_thread(set_reboot_request, is_requested=False)

    def _has_order_ended(self, ordered_boot: str) -> bool:
        return not ordered_boot or self._find_ordered_boot() != ordered_boot

    def _find_ordered_boot(self) -> str:
        """Return the ID of the boot that this node is ordered to end, or "" if it has no order."""
        stored = self._cluster.state.reboot
        if stored is None or stored.value.node != self._cluster.node_id:
            return ""
        return stored.value.boot_id if stored.value.step is RebootStep.REBOOTING else ""
