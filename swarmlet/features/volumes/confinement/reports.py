"""The limits that copies have reached on this node, which it gossips."""

import time
from collections.abc import Callable, Collection

import structlog

from swarmlet.model.ids import StackName
from swarmlet.model.observed import EXCEEDED_LIMITS_MAX, ExceededLimit, ExceededLimits, LimitKind

KEPT_S = 900.0
"""For how long a report outlasts its copy, so that a rehearsal can still tell why the copy has gone."""

log = structlog.get_logger()


class LimitReports:
    """Keeps the first limit that each copy has reached, or its eviction."""

    def __init__(self, publish: Callable[[ExceededLimits | None], None]) -> None:
        self._publish = publish
        self.limits: dict[StackName, ExceededLimit] = {}
        self._seen_at: dict[StackName, float] = {}

    def record(self, stack: StackName, limit: ExceededLimit) -> None:
        """Report a limit."""
        earlier = self.limits.get(stack)
        if earlier and earlier.copy_id == limit.copy_id:
            is_new_eviction = limit.kind is LimitKind.EVICTED and earlier.kind is not LimitKind.EVICTED
            if not is_new_eviction:
                return
        log.warning("copy_reached_limit", stack=stack, kind=limit.kind.value, size_bytes=limit.size_bytes)
        self.limits[stack] = limit
        self._seen_at[stack] = time.monotonic()
        if len(self.limits) > EXCEEDED_LIMITS_MAX:
            self._forget(min(self._seen_at, key=self._seen_at.__getitem__))
        self._publish(ExceededLimits(items=dict(self.limits)))

    def expire(self, copies: Collection[str]) -> None:
        """Withdraw the old reports, except those about the copies with the given ids."""
        for stack, limit in list(self.limits.items()):
            if limit.copy_id in copies:
                self._seen_at[stack] = time.monotonic()
            elif time.monotonic() - self._seen_at[stack] >= KEPT_S:
                self._forget(stack)

    def _forget(self, stack: StackName) -> None:
        del self.limits[stack]
        del self._seen_at[stack]
        self._publish(ExceededLimits(items=dict(self.limits)) if self.limits else None)
