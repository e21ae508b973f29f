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


class Stage(StrEnum):
    """The lifecycle stage of a data plane process."""

    SERVING = "serving"
    DRAINING = "draining"
    OVER = "over"


class Life:
    """The state machine that decides when a data plane process drains and exits."""

    def __init__(self, away_max_s: float, now: float) -> None:
        self.stage = Stage.SERVING
        self._away_max_s = away_max_s
        self._agent_seen_at = now
        self._let_go_at = now

    def tick(self, now: float, *, has_agent: bool, can_be_found: bool, connections: int) -> Stage:
        """Advance the lifecycle and return the current stage. Call periodically."""
        if has_agent:
            self._agent_seen_at = now
        elif not can_be_found or now - self._agent_seen_at > self._away_max_s:
            self.let_go(now)
        if self.stage is Stage.DRAINING and (not connections or now - self._let_go_at > DRAIN_MAX_S):
            self.stage = Stage.OVER
        return self.stage

    def let_go(self, now: float) -> None:
        """Start draining, if the process is still serving."""
        if self.stage is Stage.SERVING:
            self.stage, self._let_go_at = Stage.DRAINING, now
