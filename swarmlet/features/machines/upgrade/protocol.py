"""The messages between the leader, an agent and its guard, and the guard's verdict on a trial. Pure.

The two ends usually run different releases: add fields with defaults, and never remove any.
"""

from enum import StrEnum

from msgspec import Struct

from swarmlet.model.releases.upgrades import UpgradeOrder


class Phase(StrEnum):
    """A node's progress in one upgrade."""

    UNTOUCHED = "untouched"
    STAGED = "staged"
    SWITCHED = "switched"
    HEALTHY = "healthy"
    KEPT = "kept"
    REVERTING = "reverting"
    REVERTED = "reverted"


class GuardRequest(Struct, frozen=True):
    """An order that an agent relays every second while it is in sync with the cluster, so also its heartbeat."""

    upgrade: str
    order: UpgradeOrder
    running: str
    """The agent's own release."""
    silence_s: float
    settle_s: float
    health_timeout_s: float
    digest: str = ""
    archive: str = ""
    problem: str = ""
    """Why the node is not healthy."""
    ready_tasks: tuple[str, ...] = ()


class GuardStatus(Struct, frozen=True):
    """The guard's durable record of the latest upgrade."""

    upgrade: str = ""
    phase: Phase = Phase.UNTOUCHED
    old: str = ""
    new: str = ""
    failure: str = ""
    ready_tasks: tuple[str, ...] = ()
    """The tasks that were ready before the switch."""


class ReportRequest(Struct, frozen=True):
    """The leader's poll, about one upgrade or none."""

    upgrade: str = ""


class NodeReport(Struct, frozen=True):
    """An agent's response to the leader's poll. `phase` and `failure` are those of the upgrade that was asked for."""

    release: str = ""
    target: tuple[str, str] | None = None
    obstacle: str = ""
    """Why the node cannot be upgraded to any release."""
    is_in_sync: bool = False
    phase: Phase = Phase.UNTOUCHED
    failure: str = ""
    problem: str = ""


class Trial:
    """The judge of a new agent, from the switch until the upgrade ends. Times are monotonic."""

    def __init__(self, switch: GuardRequest, release: str, now: float) -> None:
        self._switch = switch
        self._release = release
        self._started_at = self._heard_at = now
        self._healthy_since: float | None = None
        self._phase = Phase.SWITCHED
        self._problem = ""

    def judge(self, request: GuardRequest | None, has_exited: bool, now: float) -> tuple[Phase, str]:
        """Return the node's phase, and the failure if it must revert. `request` is the new heartbeat, if any."""
        limits = self._switch
        if has_exited:
            return Phase.REVERTING, "the new agent exited: see 'journalctl -u swarmlet' there"
        if request is not None and (request.upgrade, request.running) == (limits.upgrade, self._release):
            if request.order is not UpgradeOrder.SWITCH:
                return Phase.KEPT if request.order is UpgradeOrder.KEEP else Phase.REVERTING, ""
            self._heard_at = now
            if request.problem:
                self._healthy_since = None
                self._problem = request.problem
            elif self._healthy_since is None:
                self._healthy_since = now
            if self._healthy_since is not None and now - self._healthy_since >= limits.settle_s:
                self._phase = Phase.HEALTHY
        if now - self._heard_at > limits.silence_s:
            return Phase.REVERTING, f"the new agent hung or had no contact with a leader for {limits.silence_s:g} s"
        is_overdue = now - self._started_at > limits.health_timeout_s
        if self._phase is Phase.SWITCHED and self._healthy_since is None and is_overdue:
            reason = self._problem or "the new agent has not reported"
            return Phase.REVERTING, f"not healthy after {limits.health_timeout_s:g} s: {reason}"
        return self._phase, ""
