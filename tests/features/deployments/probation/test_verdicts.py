"""What counts against a deployment on probation, and what does not."""

import pytest

from swarmlet.features.deployments.probation import requests
from swarmlet.model.frozen import decode, encode
from swarmlet.model.observed import Health, Liveness, Phase
from swarmlet.model.probation import PROBATION_S, ProbationStatus, RequestRecord, Symptom
from swarmlet.model.rehearsals import DataChange
from tests.features.deployments.deployment_builders import service
from tests.features.deployments.probation.probation_builders import HOME, LOGIN, Site, a_site, outcome


@pytest.fixture
def site() -> Site:
    created = a_site(service("app:1"), nodes=("n1", "n2", "n3"))
    created.release(service("app:2"))
    return created


def symptom_of(site: Site) -> Symptom | None:
    return site.current.regression.symptom if site.current.regression else None


def test_three_failed_logins_convict_a_release_on_a_site_that_has_seen_one_login(site: Site) -> None:
    site.fail_logins(2)
    assert symptom_of(site) is None

    site.fail_logins(1)

    assert site.current.regression is not None
    expected = "app has answered 3 of 3 requests for POST /login with a server error, unlike before."
    assert site.current.regression.summary == expected


def test_one_user_who_tries_three_times_causes_an_alert_and_the_next_failure_a_regression(site: Site) -> None:
    site.serve(outcome(LOGIN, errors=3))
    site.serve(after_s=requests.ALERT_AFTER_S)
    assert symptom_of(site) is None and site.record.alert is not None

    site.serve(outcome(LOGIN, errors=1), after_s=7200)

    assert symptom_of(site) is Symptom.ERRORS


def test_new_leader_continues_from_the_stored_record(site: Site) -> None:
    site.fail_logins(2)

    site.record = decode(RequestRecord, encode(site.record))
    site.fail_logins(1)

    assert symptom_of(site) is Symptom.ERRORS


def test_path_that_has_worked_under_the_release_must_fail_for_ten_minutes(site: Site) -> None:
    site.serve(outcome(LOGIN, 1))

    site.fail_logins(20, apart_s=5)
    assert symptom_of(site) is None and site.record.alert is not None

    site.serve(outcome(LOGIN, errors=1), after_s=requests.LASTING_S)
    assert symptom_of(site) is Symptom.ERRORS


def test_service_that_is_still_starting_behind_its_own_proxy_is_not_blamed(site: Site) -> None:
    site.fail_logins(30, apart_s=5, errors=1, gateway_errors=1)

    assert symptom_of(site) is None


def test_errors_on_paths_that_have_never_worked_are_ignored(site: Site) -> None:
    site.serve(outcome(HOME, 1))

    for _ in range(100):
        site.serve(outcome("GET /wp-login.php", errors=5), after_s=60)

    assert symptom_of(site) is None and site.record.alert is None


def test_first_deployment_that_answers_nothing_raises_an_alert_but_cannot_regress() -> None:
    site = Site.of("n1")
    site.release(service("app:1"))

    for _ in range(4):
        site.serve(outcome(HOME, errors=1), after_s=60)

    assert site.record.alert is not None and symptom_of(site) is None


def test_page_that_is_slow_from_the_start_is_a_regression(site: Site) -> None:
    for _ in range(5):
        site.serve(outcome(HOME, 1, took_s=1.5), after_s=800)

    assert symptom_of(site) is Symptom.SLOWNESS


def test_page_that_becomes_slow_on_a_busy_host_is_none(site: Site) -> None:
    site.serve(outcome(HOME, 20))

    for _ in range(30):
        site.serve(outcome(HOME, 1, took_s=1.5), after_s=120)

    assert symptom_of(site) is None


@pytest.mark.parametrize(("other_write_count", "symptom"), [(0, Symptom.REFUSALS), (1, None)])
def test_refusals_count_only_while_nobody_can_write(site: Site, other_write_count: int, symptom: Symptom) -> None:
    site.serve(outcome("POST /notes", other_write_count))

    for _ in range(6):
        site.serve(outcome(LOGIN, refusals=1), after_s=20)

    assert symptom_of(site) is symptom


@pytest.mark.parametrize(("success_count", "symptom"), [(0, Symptom.REFUSALS), (1, None)])
def test_a_write_that_is_refused_for_ten_minutes_counts_unless_a_reloaded_page_has_succeeded(
    site: Site, success_count: int, symptom: Symptom
) -> None:
    site.serve(outcome("POST /notes", 1), outcome(LOGIN, success_count))

    for _ in range(12):
        site.serve(outcome(LOGIN, refusals=1), after_s=60)

    assert symptom_of(site) is symptom


def test_errors_around_the_loss_of_a_node_are_not_blamed(site: Site) -> None:
    site.serve(outcome(LOGIN, errors=3), after_s=requests.LASTING_S)

    site.set_liveness("n1", Liveness.DEAD)
    site.fail_logins()
    site.run(60)
    site.serve(after_s=3600)

    assert symptom_of(site) is None


def test_node_that_stays_away_excuses_nothing(site: Site) -> None:
    site.set_liveness(next(name for name in site.nodes if name != site.running()[0].node), Liveness.DEAD)
    site.run(60)
    site.now += 3600

    site.fail_logins()

    assert symptom_of(site) is Symptom.ERRORS


def test_crash_loop_is_a_regression(site: Site) -> None:
    (task,) = site.running()
    site.publish(task, Phase.BACKOFF, Health.UNKNOWN, crash_looping=True, restarts=5, message="exited with status 1")

    site.serve()

    assert site.current.regression is not None
    assert site.current.regression.summary == "app is in a crash loop (exited with status 1)."


def test_regression_ends_when_the_path_works_again(site: Site) -> None:
    site.fail_logins()
    site.run(2)
    site.serve(after_s=3600)
    assert symptom_of(site) is Symptom.ERRORS, "silence is no recovery"

    site.serve(outcome(LOGIN, 1))

    assert symptom_of(site) is None


def test_release_is_not_blamed_for_the_fault_of_the_one_before(site: Site) -> None:
    site.fail_logins()
    site.release(service("app:3"))

    site.fail_logins(30)

    assert symptom_of(site) is None and site.record.alert is not None


def test_deployment_settles_after_a_day(site: Site) -> None:
    site.serve(outcome(HOME, 7), after_s=PROBATION_S - 600)
    assert site.current.probation is not None and site.current.probation.status is ProbationStatus.OPEN

    site.serve(after_s=600)

    assert (site.current.probation.status, site.current.probation.request_count) == (ProbationStatus.SETTLED, 7)


def test_errors_after_the_probation_raise_an_alert_and_blame_no_release(site: Site) -> None:
    site.serve(after_s=PROBATION_S)

    site.fail_logins(30)

    assert symptom_of(site) is None and site.record.alert is not None


def test_update_settles_with_the_deployment_that_has_followed_it() -> None:
    site = a_site(service("app:1"))
    site.update(service("app:2"), change=DataChange.NONE)
    site.release(service("app:2"), service("extra:1"))

    site.serve(after_s=PROBATION_S)

    assert [bool(deployment.probation.settled_at) for deployment in site.history()] == [False, True, True]
