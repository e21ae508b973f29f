"""The messages of a rolling upgrade between the leader, an agent and its guard, and the rules for reverting.

The guard is the process that restarts the agent and watches it. The two ends of a message usually run different
releases: add fields with defaults, and never remove any.
"""

from enum import StrEnum

from msgspec import Struct

from swarmlet.model.releases.upgrades import UpgradeOrder


class Phase(StrEnum):
    """A node's progress in one upgrade."""

    UNTOUCHED = "untouched"
    STAGED = "staged"
    """The new release is installed, but not running."""
    SWITCHED = "switched"
    """The agent was restarted on the new release, and is on trial: the guard reverts it if it fails."""
    HEALTHY = "healthy"
    """The new agent has stayed healthy for the settle time, but is still on trial."""
    KEPT = "kept"
    """The leader has confirmed the new release, which ends the trial."""
    REVERTING = "reverting"
    REVERTED = "reverted"


class GuardRequest(Struct, frozen=True):
    """The leader's order, as an agent passes it to its guard.

    The agent repeats it every second while it is in sync with the cluster, so it is also the agent's heartbeat.
    """

    upgrade: str
    """The upgrade's ID."""
    order: UpgradeOrder
    running: str
    """The ID of the release that the agent runs."""
    silence_s: float
    """How long the guard may go without a heartbeat before it reverts."""
    settle_s: float
    """How long the new agent must be free of problems to count as healthy."""
    health_timeout_s: float
    digest: str = ""
    archive: str = ""
    """The path of the downloaded release archive, whose SHA-256 is `digest`."""
    problem: str = ""
    """Why the node is not healthy."""
    ready_tasks: tuple[str, ...] = ()
    """The IDs of the node's tasks that are ready now."""


class GuardStatus(Struct, frozen=True):
    """The guard's durable record of the latest upgrade."""

    upgrade: str = ""
    phase: Phase = Phase.UNTOUCHED
    old: str = ""
    """The ID of the release to revert to."""
    new: str = ""
    """The ID of the release being installed."""
    failure: str = ""
    ready_tasks: tuple[str, ...] = ()
    """The tasks that were ready before the switch."""


class ReportRequest(Struct, frozen=True):
    """The leader's poll. `upgrade` is the ID of the upgrade to report on, or empty before one has started."""

    upgrade: str = ""


class NodeReport(Struct, frozen=True):
    """An agent's response to the leader's poll. `phase` and `failure` are those of the upgrade that was asked for."""

    release: str = ""
    target: tuple[str, str] | None = None
    """The host's Python version and architecture."""
    obstacle: str = ""
    """Why the node cannot be upgraded to any release."""
    is_in_sync: bool = False
    phase: Phase = Phase.UNTOUCHED
    failure: str = ""
    """Why the node reverted."""
    problem: str = ""
    """What currently delays the node."""
    boot_id: str = ""
    """Changes with each boot of the host. Rolling reboots use the same poll."""
    reboot_reason: str = ""
    """Why the host needs a reboot."""
    reboot_obstacle: str = ""
    """Why the agent cannot have its host rebooted."""


class Trial:
    """Decides whether a restarted agent is healthy or must be reverted, from its heartbeats. Times are monotonic."""

    def __init__(self, switch: GuardRequest, release: str, now: float) -> None:
        self._switch_request = switch
        self._release = release
        self._started_at = now
        self._last_heartbeat_at = now
        self._healthy_since: float | None = None
        self._phase = Phase.SWITCHED
        self._problem = ""

    def judge(self, request: GuardRequest | None, has_exited: bool, now: float) -> tuple[Phase, str]:
        """Return the node's phase, and the failure if it must revert. `request` is the new heartbeat, if any."""
        switch = self._switch_request
        if has_exited:
            return Phase.REVERTING, "the new agent exited: see 'journalctl -u swarmlet' there"
        # Only a heartbeat from the new release, about this upgrade, counts.
        if request is not None and (request.upgrade, request.running) == (switch.upgrade, self._release):
            if request.order is not UpgradeOrder.SWITCH:
                # The leader has ended the trial, by confirming the release or by rolling back.
                final_phase = Phase.KEPT if request.order is UpgradeOrder.KEEP else Phase.REVERTING
                return final_phase, ""
            self._last_heartbeat_at = now
            if request.problem:
                self._healthy_since = None
                self._problem = request.problem
            elif self._healthy_since is None:
                self._healthy_since = now
            if self._healthy_since is not None and now - self._healthy_since >= switch.settle_s:
                self._phase = Phase.HEALTHY
        # Revert if the heartbeats stop, or if the agent does not become healthy in time.
        if now - self._last_heartbeat_at > switch.silence_s:
            return Phase.REVERTING, f"the new agent hung or had no contact with a leader for {switch.silence_s:g} s"
        is_overdue = now - self._started_at > switch.health_timeout_s
        # An agent that has passed the trial, or is free of problems and only waits for `settle_s`, is not reverted.
        is_still_unhealthy = self._phase is Phase.SWITCHED and self._healthy_since is None
        if is_still_unhealthy and is_overdue:
            reason = self._problem or "the new agent has not reported"
            return Phase.REVERTING, f"not healthy after {switch.health_timeout_s:g} s: {reason}"
        return self._phase, ""
