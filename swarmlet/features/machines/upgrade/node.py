"""An agent's part in a rolling upgrade: relay the leader's order to the local guard process, and report progress.

The guard is a separate systemd service that installs releases and restarts the agent.
"""

import asyncio
import os
import platform
import sysconfig
from collections.abc import Callable, Mapping
from pathlib import Path

from msgspec import json
from msgspec.structs import replace

from swarmlet._util.atomic_file import write_atomically
from swarmlet.cluster.raft.consensus import Consensus
from swarmlet.errors import SwarmletError
from swarmlet.features.images.distribution.distributor import Distributor
from swarmlet.features.machines.bootstrap.releases import fetch_release
from swarmlet.features.machines.release import UnsupportedSystem, detect_target, layout, running_release_id
from swarmlet.features.machines.upgrade import guard
from swarmlet.features.machines.upgrade.protocol import GuardRequest, GuardStatus, NodeReport, Phase, ReportRequest
from swarmlet.model.ids import NodeId, TaskId
from swarmlet.model.objects import DesiredTaskState, NodeStatus
from swarmlet.model.observed import Phase as TaskPhase
from swarmlet.model.observed import TaskStatus
from swarmlet.model.releases.upgrades import UpgradeOrder
from swarmlet.node.host_reboot import find_reboot_obstacle, find_reboot_reason, read_boot_id

GRACE_MIN_S = 30.0
SYNC_TIMEOUT_S = 3.0
FETCH_TIMEOUT_S = 600.0


class NodeUpgrader:
    """Passes this node's order from the replicated upgrade record to the guard, and answers the leader's polls."""

    def __init__(
        self,
        consensus: Consensus,
        distributor: Distributor,
        agent_grace_s: float,
        statuses: Callable[[], Mapping[TaskId, TaskStatus]],
        has_current_data_plane: Callable[[], bool],
    ) -> None:
        self._consensus = consensus
        self._distributor = distributor
        self.grace_s = agent_grace_s
        self._statuses = statuses
        self._has_current_data_plane = has_current_data_plane
        self._running_release = running_release_id() or ""
        self._archive_paths: dict[str, str] = {}
        """The downloaded release archive of the current upgrade, by the upgrade's ID."""
        self._finished_order: tuple[str, UpgradeOrder] | None = None
        """The last order that the guard has completed, with its upgrade's ID. It is not relayed again."""
        self._fetch_problem = ""

    async def relay_order(self) -> None:
        """Pass this node's order to the guard, unless it is done. Raises `SwarmletError`, `OSError` or `ValueError`."""
        has_open_order = self._find_order() not in (None, self._finished_order)
        if not has_open_order or not await self._is_in_sync():
            return
        # Read the order again: catching up with the leader may have changed it.
        stored = self._consensus.replica.state.upgrade
        current_order = self._find_order()
        if stored is None or current_order is None:
            return
        upgrade = stored.value
        _, order = current_order

        status = await _read_status(upgrade.id)
        digest = upgrade.release.digest
        # Stop relaying once the guard has completed the order. A switch order has no final phase, because repeating it
        # is the heartbeat by which the guard knows that the new agent works.
        final_phase = {UpgradeOrder.STAGE: Phase.STAGED, UpgradeOrder.KEEP: Phase.KEPT}.get(order)
        # A node that has not staged the release has nothing to switch to, keep or revert.
        has_nothing_to_do = status.phase is Phase.UNTOUCHED and order is not UpgradeOrder.STAGE
        if status.phase in (final_phase, Phase.REVERTED) or has_nothing_to_do:
            self._finished_order = current_order
            return

        must_fetch = order is UpgradeOrder.STAGE and upgrade.id not in self._archive_paths
        # While the download runs, `report` gives it as the reason why the node is not ready.
        self._fetch_problem = "downloading the release" if must_fetch else ""
        if must_fetch:
            async with asyncio.timeout(FETCH_TIMEOUT_S):
                release = await fetch_release(self._distributor, digest)
                self._archive_paths = {upgrade.id: str(release.path)}
            self._fetch_problem = ""
            return  # the order may have changed during the download, so the next call relays it

        request = GuardRequest(
            upgrade.id,
            order,
            self._running_release,
            silence_s=self.grace_s / 2,  # leaves half of the grace period to restart the old agent
            settle_s=upgrade.settle_s,
            health_timeout_s=upgrade.health_timeout_s,
            digest=digest,
            archive=self._archive_paths.get(upgrade.id, ""),
            problem=self._find_health_problem(status),
            ready_tasks=tuple(task for task, task_status in self._statuses().items() if task_status.ready),
        )
        await asyncio.to_thread(write_atomically, guard.REQUEST, json.encode(request))

    async def report(self, _sender: NodeId, request: ReportRequest) -> NodeReport:
        """Respond to a poll by the leader."""
        is_in_sync = await self._is_in_sync()
        target, obstacle = await asyncio.to_thread(self._examine_host)
        status = await _read_status(request.upgrade)
        problem = self._fetch_problem or self._find_health_problem(status)
        report = NodeReport(self._running_release, target, obstacle, is_in_sync, status.phase, status.failure, problem)
        return await asyncio.to_thread(_add_reboot_facts, report)

    def _find_order(self) -> tuple[str, UpgradeOrder] | None:
        """Return the upgrade's ID and this node's order in it, or None if there is no order."""
        stored = self._consensus.replica.state.upgrade
        order = stored.value.orders.get(self._consensus.node_id) if stored else None
        return (stored.value.id, order) if stored and order else None

    async def _is_in_sync(self) -> bool:
        """Return whether this node has applied all committed entries, and the leader considers it up."""
        try:
            await self._consensus.read_barrier(SYNC_TIMEOUT_S)
        except SwarmletError:
            return False
        node = self._consensus.replica.state.nodes.get(self._consensus.node_id)
        return node is not None and node.value.status is NodeStatus.UP

    def _find_health_problem(self, guard_status: GuardStatus) -> str:
        """Return why this node is not healthy after its restart, or "" if it is.

        The data plane must run the new release, and every task that was ready before the restart must be ready again.
        """
        if not self._has_current_data_plane():
            return "the new data plane is still starting"
        statuses = self._statuses()
        for task in self._consensus.replica.state.tasks_on(self._consensus.node_id):
            task_status = statuses.get(task.id)
            is_ready_or_done = task_status is not None and (
                task_status.ready or (task_status.phase is TaskPhase.EXITED and task_status.exit_code == 0)
            )
            was_ready_before_restart = task.id in guard_status.ready_tasks
            if was_ready_before_restart and task.desired is DesiredTaskState.RUN and not is_ready_or_done:
                return f"task {task.id} of {task.service} is not ready"
        return ""

    def _examine_host(self) -> tuple[tuple[str, str] | None, str]:
        """Return the host's (Python version, architecture) and "", or None and why it cannot be upgraded."""
        # systemd sets INVOCATION_ID for its services.
        if not (self._running_release and "INVOCATION_ID" in os.environ):
            return None, "it is not a systemd service that the installer set up: upgrade it by hand"
        if not (layout.SYSTEM_UNITS / "multi-user.target.wants/swarmlet-upgrade.path").exists():
            return None, "its guard is off: run 'systemctl enable --now swarmlet-upgrade.path' there"
        if layout.CURRENT.resolve().name != self._running_release:
            return None, "it has not started its installed release: run 'systemctl restart swarmlet' there"
        if self.grace_s < GRACE_MIN_S:
            return None, f"a rollback needs a scheduling.agent_grace of at least {GRACE_MIN_S:g} s"
        # On a host that was installed despite an unsupported OS, go by the running Python version instead of the OS.
        python = sysconfig.get_python_version() if layout.UNSUPPORTED_OS.exists() else None
        try:
            return detect_target(Path("/etc/os-release").read_text(), platform.machine(), python), ""
        except UnsupportedSystem as error:
            return None, str(error)


def _add_reboot_facts(report: NodeReport) -> NodeReport:
    obstacle = find_reboot_obstacle()
    boot_id = "" if obstacle else read_boot_id()  # an agent without root may not see the init process
    return replace(report, boot_id=boot_id, reboot_reason=find_reboot_reason(), reboot_obstacle=obstacle)


async def _read_status(upgrade_id: str) -> GuardStatus:
    """Return the guard's status for this upgrade, or a blank status if the guard has not begun it."""
    status = await asyncio.to_thread(guard.read_status)
    return status if status.upgrade == upgrade_id else GuardStatus()
