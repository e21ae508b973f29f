"""The outcome of each service's latest requests through this node's ingress, for diagnosis. Pure.

It is derived from the cumulative route metrics that the data plane reports anyway, so requests pay nothing for it.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from typing import NamedTuple

from swarmlet.dataplane.ingress.route_metrics import RouteMetrics
from swarmlet.model.evidence import ITEMS_MAX, RECENT_WORK_S, ErrorReport, RequestOutcomes

WINDOW_REQUESTS = 100
"""The number of latest requests to consider per service. The window is small so that old successes hide no outage."""


class _Report(NamedTuple):
    """The requests that one service received between two metrics reports of the data plane."""

    at: float
    requests: int
    client_errors: int
    server_errors: int
    certificate_problem: str


def _route_key(route: RouteMetrics) -> tuple[str, str, str]:
    return route.host, route.path, route.service


class RecentRequests:
    """A sliding window over the latest requests to each service. Times are monotonic."""

    def __init__(self) -> None:
        self._totals: dict[tuple[str, str, str], tuple[int, ...]] | None = None
        """The cumulative counts per status class in the previous report, by (host, path, service)."""
        self._reports: dict[str, deque[_Report]] = {}

    def record(self, routes: Sequence[RouteMetrics], now: float) -> None:
        """Record the requests since the previous report. The first report is skipped: its requests may be old."""
        previous_totals, self._totals = self._totals, {_route_key(route): route.by_status for route in routes}
        if previous_totals is None:
            return

        new_by_service = defaultdict[str, Counter[int]](Counter)  # by service and status class, such as 5 for 5xx
        certificate_problems: dict[str, str] = {}
        for route in routes:
            totals = route.by_status
            earlier_totals = previous_totals.get(_route_key(route), (0,) * len(totals))
            if totals == earlier_totals:
                continue
            increases = [total - earlier for total, earlier in zip(totals, earlier_totals, strict=True)]
            # A new data plane process counts from zero, so all of its requests are new.
            have_counters_restarted = min(increases) < 0
            new_requests = totals if have_counters_restarted else increases
            new_by_status_class = dict(enumerate(new_requests, start=1))  # the counts are in the order 1xx to 5xx
            new_by_service[route.service].update(new_by_status_class)
            new_server_errors = increases[-1]  # the last status class is 5xx
            if new_server_errors and route.certificate_problem:
                certificate_problems[route.service] = route.certificate_problem

        # Add one report per service, and keep only as many reports as cover its last `WINDOW_REQUESTS` requests.
        for service, by_class in new_by_service.items():
            reports = self._reports.setdefault(service, deque(maxlen=WINDOW_REQUESTS))
            client_errors = by_class[4]
            server_errors = by_class[5]
            certificate_problem = certificate_problems.get(service, "")
            reports.append(_Report(now, by_class.total(), client_errors, server_errors, certificate_problem))
            while sum(report.requests for report in reports) - reports[0].requests >= WINDOW_REQUESTS:
                reports.popleft()

        # Forget the services that have had no recent requests.
        self._reports = {
            service: window for service, window in self._reports.items() if now - window[-1].at <= RECENT_WORK_S
        }

    def summarize(self, service: str, now: float, age_s_max: float = RECENT_WORK_S) -> RequestOutcomes:
        """Return the outcome of a service's latest requests, without those that were reported before `age_s_max`."""
        reports = [report for report in self._reports.get(service, ()) if now - report.at <= age_s_max]
        error_reports = [report for report in reports if report.server_errors]
        # Ages and counts are relative to the last server error or, if there is none, to the last request.
        reference_reports = error_reports or reports
        timed_errors = []
        for report in reference_reports:
            if errors := report.server_errors or report.client_errors:
                timed_errors.append(ErrorReport(age_s=now - report.at, errors=errors))
        return RequestOutcomes(
            requests=sum(report.requests for report in reports),
            client_errors=sum(report.client_errors for report in reports),
            server_errors=sum(report.server_errors for report in reports),
            requests_since=sum(report.requests for report in reports if report.at > reference_reports[-1].at),
            last_error_age_s=now - reference_reports[-1].at if reports else RECENT_WORK_S,
            certificate_problem=reference_reports[-1].certificate_problem if reports else "",
            error_reports=tuple(timed_errors[-ITEMS_MAX:]),
        )
