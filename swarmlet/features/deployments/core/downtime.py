"""Predict for how long a rollout leaves a service without a ready task."""

from collections.abc import Collection, Mapping

PAUSE_SHOWN_S_MIN = 1.0
"""A shorter freeze of running tasks only delays requests."""


class DowntimeMeter:
    """The outages of a clone's services that were ready before a rollout. Times are monotonic.

    Production also drains each old task, and takes the last pass of its snapshot. A clone does neither.
    """

    def __init__(self, drains_s: Mapping[str, float], now: float) -> None:
        """Begin to measure. `drains_s` has each service's drain time in production."""
        self._began_at = now
        self._observed_at = now
        self._drains_s = dict(drains_s)
        self._interrupted = set[str]()
        self._outage_s = 0.0
        """The time for which some service has had no ready task."""
        self._replacement_s = 0.0
        """The time until every service had a ready task of its new revision."""
        self._replaced = set[str]()

    def observe(self, ready: Collection[str], updated: Collection[str], now: float) -> None:
        """Record which services have a ready task, and which have one of their current revision."""
        if unready := self._drains_s.keys() - ready:
            self._outage_s += now - self._observed_at
            self._interrupted |= unready
        if outdated := self._drains_s.keys() - updated:
            self._replacement_s = now - self._began_at
            self._replaced |= outdated
        self._observed_at = now

    def predict_s(self, last_pass_s: float, *, may_overlap: bool) -> float:
        """Return production's downtime. Without `may_overlap`, all old tasks stop before any new one starts."""
        stopped = self._interrupted if may_overlap else self._interrupted | self._replaced
        if not stopped:
            return last_pass_s if last_pass_s >= PAUSE_SHOWN_S_MIN else 0.0
        measured_s = self._outage_s if may_overlap else max(self._outage_s, self._replacement_s)
        drain_s = max(self._drains_s[service] for service in stopped)
        return drain_s + last_pass_s + measured_s
