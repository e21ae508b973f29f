"""Measure for how long a rollout leaves a service without a ready task."""

from collections.abc import Collection


class DowntimeMeter:
    """The outages of the services that were ready before a rollout. Times are monotonic."""

    def __init__(self, services: Collection[str], now: float) -> None:
        self._began_at = now
        self._observed_at = now
        self._services = set(services)
        self.downtime_s = 0.0
        """The time for which some service has had no ready task."""
        self.replacement_s = 0.0
        """The time until every service had a ready task of its new revision: the downtime without an overlap."""

    def observe(self, ready: Collection[str], updated: Collection[str], now: float) -> None:
        """Record which services have a ready task, and which have one of their current revision."""
        if not self._services.issubset(ready):
            self.downtime_s += now - self._observed_at
        if not self._services.issubset(updated):
            self.replacement_s = now - self._began_at
        self._observed_at = now
