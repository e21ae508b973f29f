"""The outcome of each service's latest requests through this node's ingress, for diagnosis. Pure.

It is derived from the cumulative route metrics that the data plane reports anyway, so requests pay nothing for it.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from typing import NamedTuple

from swarmlet.dataplane.ingress.route_metrics import RouteMetrics
from swarmlet.model.evidence import RECENT_WORK_S, RequestOutcomes

REQUESTS_KEPT = 100
"""Older reports are dropped, so that earlier successes do not hide an outage."""


class _Report(NamedTuple):
    at: float
    requests: int
    client_errors: int
    server_errors: int
    certificate_problem: str


class RecentRequests:
    """A sliding window over the latest requests to each service. Times are monotonic."""

    def __init__(self) -> None:
        self._totals: dict[tuple[str, str, str], tuple[int, ...]] | None = None
        self._reports: dict[str, deque[_Report]] = {}

    def record(self, routes: Sequence[RouteMetrics], now: float) -> None:
        """Record the requests since the previous report. The first report is skipped: its requests may be old."""
        before, self._totals = self._totals, {route[:3]: route.by_status for route in routes}
        if before is None:
            return

        added = defaultdict[str, Counter[int]](Counter)  # by service and status class, such as 5 for 5xx
        problems: dict[str, str] = {}
        for route in routes:
            totals = route.by_status
            earlier_totals = before.get(route[:3], (0,) * len(totals))
            if totals == earlier_totals:
                continue
            increases = [total - earlier for total, earlier in zip(totals, earlier_totals, strict=True)]
            have_counters_restarted = min(increases) < 0
            new_requests = totals if have_counters_restarted else increases
            added[route.service].update(dict(enumerate(new_requests, 1)))
            new_server_errors = increases[-1]
            if new_server_errors and route.certificate_problem:
                problems[route.service] = route.certificate_problem

        for service, by_class in added.items():
            reports = self._reports.setdefault(service, deque(maxlen=REQUESTS_KEPT))
            reports.append(_Report(now, by_class.total(), by_class[4], by_class[5], problems.get(service, "")))
            while sum(report.requests for report in reports) - reports[0].requests >= REQUESTS_KEPT:
                reports.popleft()

        self._reports = {
            service: window for service, window in self._reports.items() if now - window[-1].at <= RECENT_WORK_S
        }

    def summarize(self, service: str, now: float) -> RequestOutcomes:
        """Return the outcome of a service's latest requests."""
        reports = [report for report in self._reports.get(service, ()) if now - report.at <= RECENT_WORK_S]
        failed = [report for report in reports if report.server_errors] or reports
        return RequestOutcomes(
            requests=sum(report.requests for report in reports),
            client_errors=sum(report.client_errors for report in reports),
            server_errors=sum(report.server_errors for report in reports),
            requests_since=sum(report.requests for report in reports if report.at > failed[-1].at),
            last_error_age_s=now - failed[-1].at if failed else RECENT_WORK_S,
            certificate_problem=failed[-1].certificate_problem if failed else "",
        )
