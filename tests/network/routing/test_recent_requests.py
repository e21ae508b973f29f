"""The window of recent requests that an agent derives from cumulative route metrics."""

from swarmlet.dataplane.ingress.route_metrics import RouteMetrics
from swarmlet.network.routing.recent_requests import RecentRequests


def a_route(ok: int, failed: int, path: str = "/") -> RouteMetrics:
    return RouteMetrics("shop.example.org", path, "shop.web", (0, ok, 0, 0, failed), (), 0.0)


def window_after(*reports: list[RouteMetrics], now: float = 10.0) -> tuple[int, int, int]:
    recent = RecentRequests()
    for second, routes in enumerate(reports):
        recent.record(routes, second)
    outcomes = recent.summarize("shop.web", now)
    return outcomes.requests, outcomes.server_errors, outcomes.requests_since


def test_requests_from_before_the_agent_started_do_not_count() -> None:
    assert window_after([a_route(5, 90)], [a_route(7, 90)]) == (2, 0, 0)


def test_the_routes_of_a_service_are_added_up() -> None:
    assert window_after([], [a_route(1, 2), a_route(0, 3, "/api")], [a_route(5, 2), a_route(0, 3, "/api")]) == (
        10,
        5,
        4,
    )


def test_earlier_successes_do_not_hide_an_outage() -> None:
    assert window_after([], [a_route(90_000, 0)], [a_route(90_000, 100)]) == (100, 100, 0)


def test_counters_may_restart() -> None:
    assert window_after([a_route(50, 0)], [a_route(0, 4)]) == (4, 4, 0)


def test_old_requests_expire() -> None:
    assert window_after([], [a_route(0, 4)], now=400) == (0, 0, 0)


def test_certificate_problem_is_kept_only_while_it_explains_the_latest_error() -> None:
    recent, rejected = RecentRequests(), a_route(0, 3, "/tls")._replace(certificate_problem="rejected")
    recent.record([], 0)
    recent.record([rejected], 1)
    assert recent.summarize("shop.web", 2).certificate_problem == "rejected"

    recent.record([rejected, a_route(0, 1)], 2)
    assert recent.summarize("shop.web", 3).certificate_problem == ""


def test_the_times_of_errors_are_kept() -> None:
    recent = RecentRequests()
    for second, routes in enumerate(([], [a_route(0, 3)], [a_route(5, 3)], [a_route(5, 4)])):
        recent.record(routes, second)

    reports = recent.summarize("shop.web", 10).error_reports

    assert [(report.age_s, report.errors) for report in reports] == [(9, 3), (7, 1)]


def test_requests_from_before_a_time_are_left_out() -> None:
    recent = RecentRequests()
    for second, routes in enumerate(([], [a_route(20, 0)], [a_route(20, 3)])):
        recent.record(routes, second)

    assert recent.summarize("shop.web", 10, age_s_max=8.5).requests == 3
