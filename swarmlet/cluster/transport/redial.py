"""The reconnect policy for a peer. Pure: time and randomness are passed in.

- After a failure the next dial backs off from 50 ms, doubling to 1 s, with jitter.
- A connection that ends before any response and before `STABLE_AFTER_S` counts as a failed dial, so a peer that accepts
  and closes is not dialled more often than one that refuses.
- A lost connection that had worked is redialled at once, since a refusal then shows that the peer's process is gone. Up
  to `REDIALS_MAX` more dials follow with backoff, until one is refused or works. Later dials are on demand.
- An incoming connection from the peer ends the backoff, at most once per second.
"""

from random import Random

from swarmlet._util.backoff import Backoff

BACKOFF_MAX_S = 1.0
BACKOFF = Backoff(initial_s=0.05, max_s=BACKOFF_MAX_S)
STABLE_AFTER_S = BACKOFF_MAX_S
"""Lifetime after which a connection counts as successful. This limits reconnects to the backoff rate."""
REDIALS_MAX = 3
"""Automatic redials after a lost connection. One is too few: a dying process may still accept it before it exits."""


class RedialPolicy:
    """The backoff state that decides when to dial a peer again."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._failures = 0
        self._retry_at = float("-inf")
        self._connected_at = float("-inf")
        self._reset_at = float("-inf")
        """When `reset_backoff` last ended a backoff."""
        self._redials_left = 0

    def remaining_backoff_s(self, now: float) -> float:
        """Return the remaining backoff before the next dial."""
        return max(0.0, self._retry_at - now)

    def on_connected(self, now: float) -> None:
        """Record a successful dial."""
        self._connected_at = now

    def on_dial_failed(self, now: float, *, refused: bool) -> bool:
        """Record a failed dial and return whether to redial automatically."""
        self._failures += 1
        # The random factor keeps nodes from redialling in lockstep.
        self._retry_at = now + BACKOFF.delay_s(self._failures) * self._rng.uniform(0.5, 1.0)
        # A refusal shows that the peer's process is gone.
        if refused or not self._redials_left:
            self._redials_left = 0
            return False
        self._redials_left -= 1
        return True

    def on_connection_lost(self, now: float, *, answered: bool) -> bool:
        """Record a lost connection and return whether to redial automatically."""
        # A connection that ends early and without any response counts as a failed dial, so that backoff applies.
        if not answered and now - self._connected_at < STABLE_AFTER_S:
            return self.on_dial_failed(now, refused=False)
        self.reset()
        self._redials_left = REDIALS_MAX
        return True

    def reset_backoff(self, now: float) -> bool:
        """End the backoff because the peer is known to be up. Return whether a pending dial should restart."""
        was_reset_recently = now - self._reset_at < BACKOFF_MAX_S  # frequent resets would defeat the backoff
        if not self._failures or was_reset_recently:
            return False
        self._reset_at = now
        self._retry_at = now
        return True

    def reset(self) -> None:
        """Clear all failure history."""
        self._failures = 0
        self._retry_at = float("-inf")
        self._redials_left = 0
