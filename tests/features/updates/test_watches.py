"""How often repositories are checked, and what is remembered."""

from swarmlet.features.updates.core import watches
from swarmlet.features.updates.core.watches import DAY_S, HOUR_S, Usage
from swarmlet.model.updates import RepositoryWatch

EMPTY = RepositoryWatch(repository="docker.io/acme/web")
USAGE = Usage(frozenset({"1.0.0"}), service_count=1, first_check_at=0.0)


def check(watch: RepositoryWatch, listed_tags: list[str], now: float, request_count: int = 4) -> RepositoryWatch:
    digests = {tag: f"digest of {tag}" for tag in watches.select_tags(watch, USAGE, listed_tags)}
    return watches.record_check(watch, USAGE, digests, request_count, now)


def test_a_project_that_releases_daily_has_a_version_that_comes_of_age() -> None:
    watch = EMPTY
    for day in range(1, 40):
        watch = check(watch, [f"1.0.{patch}" for patch in range(day + 1)], day * DAY_S)

    seen_at = {sighting.tag: sighting.seen_at for sighting in watch.sightings}
    assert seen_at["1.0.36"] == 36 * DAY_S
    assert len(seen_at) <= watches.EARLIER_VERSIONS_MAX + 2


def test_a_withdrawn_version_is_forgotten_and_a_replaced_one_waits_anew() -> None:
    watch = check(check(EMPTY, ["1.0.1", "1.1.0"], 1.0), ["1.1.0"], 2.0)
    replaced = watches.record_check(watch, USAGE, {"1.1.0": "another digest"}, 4, 3.0)

    assert [(sighting.tag, sighting.seen_at) for sighting in watch.sightings] == [("1.0.0", 1.0), ("1.1.0", 1.0)]
    assert replaced.sightings[0].seen_at == 3.0


def test_a_check_costs_three_requests_a_day_for_each_service_but_is_made_every_week() -> None:
    days = [check(EMPTY, [], 0.0, request_count).next_check_at / DAY_S for request_count in (2, 3, 6, 21, 300)]

    assert days == [1, 1, 2, 7, 7]


def test_failures_keep_what_was_seen_and_are_retried_ever_less_often() -> None:
    watch = seen = check(EMPTY, ["1.0.1"], 0.0)
    delays_s = []
    for _ in range(8):
        watch = watches.record_failure(watch, USAGE, "status 500", 0.0)
        delays_s.append(watches.find_due_time(watch, USAGE))

    assert watch.sightings == seen.sightings
    assert delays_s == sorted(delays_s) and (delays_s[0], delays_s[-1]) == (HOUR_S, DAY_S)
