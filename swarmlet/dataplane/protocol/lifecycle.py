"""The lifecycle of a data plane process: when it drains and when it exits. No I/O: the caller supplies the time.

- It survives an agent restart, crash or upgrade, but only until the cluster reschedules this node's tasks, after which
  its routing table is stale.
- Without an agent, it also drains if its control socket is deleted or replaced, since no agent could find it again.
- It also drains when a successor is ready. While draining it accepts no new clients, and it exits after the last
  connection closes or after `DRAIN_MAX_S`.
"""

from enum import StrEnum

DRAIN_MAX_S = 86_400.0
"""A draining process uses 30 MB. Clients that hold a connection for over a day can be expected to reconnect."""


class LifecycleStage(StrEnum):
    """The lifecycle stage of a data plane process."""

    SERVING = "serving"
    DRAINING = "draining"
    OVER = "over"


class DataPlaneLifecycle:
    """The state machine that decides when a data plane process drains and exits."""

    def __init__(self, agent_timeout_s: float, now: float) -> None:
        self.stage = LifecycleStage.SERVING
        self._agent_timeout_s = agent_timeout_s
        self._agent_seen_at = now
        self._draining_since = now

    def tick(self, now: float, *, has_agent: bool, can_be_found: bool, connections: int) -> LifecycleStage:
        """Advance the lifecycle and return the current stage. Call periodically.

        `can_be_found` says whether a restarted agent could still reach this process through its control socket.
        """
        if has_agent:
            self._agent_seen_at = now
        elif not can_be_found or now - self._agent_seen_at > self._agent_timeout_s:
            self.start_draining(now)
        if self.stage is LifecycleStage.DRAINING and (not connections or now - self._draining_since > DRAIN_MAX_S):
            self.stage = LifecycleStage.OVER
        return self.stage

    def start_draining(self, now: float) -> None:
        """Start draining, if the process is still serving."""
        if self.stage is LifecycleStage.SERVING:
            self.stage = LifecycleStage.DRAINING
            self._draining_since = now
