"""When a peer is dialled next, and whether without being asked to. Pure: time and randomness are handed in.

Rules:
- After a failure the next dial waits: 50 ms doubling to 1 s, with jitter.
- Whoever takes a connection has done nothing yet. One that ends before the peer answered on it, and before it stood for
  `PROVEN_AFTER_S`, has failed as a dial does: a peer that accepts and closes is dialled as seldom as one that refuses.
- A proven connection that is lost is dialled again at once: a refusal then says that the peer's process is gone. So are
  the next `REDIALS_MAX`, after their pauses, until one is refused or proven. Later dials are made for those who ask.
- A connection that the peer makes ends the pause, once a second at most.
"""

from random import Random

from swarmlet._util.backoff import Backoff

BACKOFF_MAX_S = 1.0
BACKOFF = Backoff(first_s=0.05, longest_s=BACKOFF_MAX_S)
PROVEN_AFTER_S = BACKOFF_MAX_S
"""Connections that end no sooner are not made more often than failed dials."""
REDIALS_MAX = 3
"""A process that dies takes its connections down one by one: the first dial may still get through to its port."""


class Redial:
    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._failures = 0
        self._retry_at = float("-inf")
        self._connected_at = float("-inf")
        self._reset_at = float("-inf")
        self._redials_left = 0

    def pause_s(self, now: float) -> float:
        return max(0.0, self._retry_at - now)

    def connected(self, now: float) -> None:
        self._connected_at = now

    def failed(self, now: float, *, refused: bool) -> bool:
        """Whether to dial again unasked."""
        self._failures += 1
        self._retry_at = now + BACKOFF.delay_s(self._failures) * self._rng.uniform(0.5, 1.0)
        if refused or not self._redials_left:
            self._redials_left = 0
            return False
        self._redials_left -= 1
        return True

    def lost(self, now: float, *, answered: bool) -> bool:
        """The connection ended. Whether to dial again unasked."""
        if not answered and now - self._connected_at < PROVEN_AFTER_S:
            return self.failed(now, refused=False)
        self.forget()
        self._redials_left = REDIALS_MAX
        return True

    def reset_backoff(self, now: float) -> bool:
        """The peer was heard of. Whether that ends a pause, or is a reason to begin a dial anew."""
        if not self._failures or now - self._reset_at < BACKOFF_MAX_S:
            return False
        self._reset_at = self._retry_at = now
        return True

    def forget(self) -> None:
        """What was learned concerns another address, or is over."""
        self._failures, self._retry_at, self._redials_left = 0, float("-inf"), 0
