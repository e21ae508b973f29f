"""When a traffic process lets go of its ports, and when it ends. Pure: time is handed in.

Rules:
- It outlives its agent: a restart, a crash, an upgrade. But for no longer than the cluster waits for the agent before
  it replaces what runs here: from then on the table that it has is yesterday's.
- Without an agent it also gives up when its socket is gone, or another process's: nobody could find it any more.
- A successor that is ready is another reason. In each case no new client is taken, connections go on until they end by
  themselves, and the process ends with the last of them, or after `DRAIN_MAX_S`.
"""

from enum import StrEnum

DRAIN_MAX_S = 86_400.0
"""An old process costs 30 MB. Whoever holds a connection for longer than a day is used to making a new one."""


class Stage(StrEnum):
    SERVING = "serving"
    DRAINING = "draining"
    OVER = "over"


class Life:
    def __init__(self, away_max_s: float, now: float) -> None:
        self.stage = Stage.SERVING
        self._away_max_s = away_max_s
        self._agent_seen_at = now
        self._let_go_at = now

    def tick(self, now: float, *, has_agent: bool, can_be_found: bool, connections: int) -> Stage:
        """To be called every now and then; what it says holds until the next tick."""
        if has_agent:
            self._agent_seen_at = now
        elif not can_be_found or now - self._agent_seen_at > self._away_max_s:
            self.let_go(now)
        if self.stage is Stage.DRAINING and (not connections or now - self._let_go_at > DRAIN_MAX_S):
            self.stage = Stage.OVER
        return self.stage

    def let_go(self, now: float) -> None:
        if self.stage is Stage.SERVING:
            self.stage, self._let_go_at = Stage.DRAINING, now
