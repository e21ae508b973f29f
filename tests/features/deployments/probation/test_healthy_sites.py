"""Probation must hardly ever blame a healthy release, on quiet sites and on busy ones.

Each simulated day begins with a release. A site has occasional errors, a third of which a user repeats twice in vain,
and a scanner that makes it fail on paths of its own. Some days have an outage of up to two minutes that nothing
explains, a lost node, a full disk, or a host that a backup slows down.
"""

import random
from collections import Counter
from dataclasses import dataclass
from itertools import accumulate

import pytest
from msgspec.structs import replace

from swarmlet.dataplane.ingress.outcome_counter import ShapeOutcomes
from swarmlet.features.deployments.probation.reporting import sum_outcomes
from swarmlet.model.observed import DiskReading, Liveness, NodeAlertReadings, NodeProblems
from swarmlet.model.probation import PROBATION_S
from tests.features.deployments.deployment_builders import service
from tests.features.deployments.probation.probation_builders import Site, outcome

SHAPES = [f"{'POST' if index % 6 == 5 else 'GET'} /page-{'x' * index}" for index in range(24)]
WEIGHTS = list(accumulate(1 / (rank + 1) for rank in range(len(SHAPES))))
DAILY_REQUESTS = (20, 100, 1_000, 10_000, 100_000)
ERROR_RATES = (0.0, 0.001, 0.005, 0.02)
DETECTION_S = 20.0
INCIDENTS = {
    "outage": (0.1, 5, 120),
    "lost node": (0.05, 300, 7200),
    "full disk": (0.05, 900, 7200),
    "backup": (0.3, 300, 1800),
}
"""The probability on each day, and the shortest and longest duration."""


@dataclass
class Incident:
    kind: str
    begins_at: float
    ends_at: float


def draw_outcomes(chance: random.Random, count: int, error_rate: float, kind: str) -> list[ShapeOutcomes]:
    outcomes = []
    for request, shape_count in Counter(chance.choices(SHAPES, cum_weights=WEIGHTS, k=count)).items():
        if kind in ("outage", "lost node") or (kind == "full disk" and request.startswith("POST")):
            outcomes.append(outcome(request, errors=3 * shape_count))
            continue
        failed_count = sum(chance.random() < error_rate for _ in range(shape_count)) if error_rate else 0
        repeated_count = sum(chance.random() < 1 / 3 for _ in range(failed_count))
        took_s = chance.lognormvariate(-2.5, 0.8) * (15 if kind == "backup" else 1)
        errors = failed_count + 2 * repeated_count
        outcomes.append(outcome(request, shape_count - repeated_count, took_s=took_s, errors=errors))
    return outcomes


def show_incident(site: Site, kind: str) -> None:
    """Let the cluster know of an incident, or of its end."""
    node = site.running()[0].node
    disk = DiskReading(path="/", free_bytes=0, full_in_s=0) if kind == "full disk" else None
    for name, observed in site.nodes.items():
        liveness = Liveness.DEAD if kind == "lost node" and name == node else Liveness.ALIVE
        problems = NodeProblems(readings=NodeAlertReadings(disk=disk))
        site.nodes[name] = replace(observed, liveness=liveness, node_problems=problems)


def live_one_day(site: Site, chance: random.Random, daily_count: int, error_rate: float) -> bool:
    """Return whether the current deployment was blamed."""
    began_at = site.now
    incidents = []
    for kind, (probability, shortest_s, longest_s) in INCIDENTS.items():
        if chance.random() < probability:
            begins_at = began_at + chance.uniform(0, PROBATION_S)
            incidents.append(Incident(kind, begins_at, begins_at + chance.uniform(shortest_s, longest_s)))
    scanned_at = began_at + chance.uniform(0, PROBATION_S)

    # Time passes in small steps at first and around an incident's beginning, and else in ones of a few requests.
    moments = {began_at + seconds for seconds in range(5, 300, 5)}
    for incident in incidents:
        moments.update(incident.begins_at + seconds for seconds in range(0, 180, 5))
        moments.add(incident.ends_at)
    moments.update(began_at + chance.uniform(0, PROBATION_S) for _ in range(min(4 * daily_count, 300)))

    shown_kind = ""
    for moment in sorted(moments):
        step_s = moment - site.now
        ongoing = [one for one in incidents if one.begins_at <= site.now < one.ends_at]
        kind = ongoing[0].kind if ongoing else ""
        known_kind = kind if ongoing and site.now - ongoing[0].begins_at >= DETECTION_S else ""
        if known_kind != shown_kind:
            show_incident(site, shown_kind := known_kind)
        expected_count = daily_count * step_s / PROBATION_S
        count = int(expected_count) + (chance.random() < expected_count % 1)
        outcomes = draw_outcomes(chance, count, error_rate, kind)
        if scanned_at <= moment < scanned_at + 3600:
            outcomes += [outcome(SHAPES[0], 1), *(outcome(f"GET /admin-{index}.php", errors=1) for index in range(9))]
        site.serve(*sum_outcomes(outcomes), after_s=step_s)
        if site.current.regression is not None:
            show_incident(site, "")
            return True
    show_incident(site, "")
    return False


def count_blamed_releases(days_per_site: int, seed: int) -> tuple[int, int]:
    blamed_count = release_count = 0
    for daily_count in DAILY_REQUESTS:
        for error_rate in ERROR_RATES:
            chance = random.Random(f"{seed} {daily_count} {error_rate}")
            site = Site.of("n1", "n2", "n3")
            for day in range(days_per_site + 1):
                site.activate(service(f"app:{day}"))
                site.run(5)
                assert site.current.probation is not None
                blamed_count += live_one_day(site, chance, daily_count, error_rate)
            release_count += days_per_site
    return blamed_count, release_count


def test_hardly_any_of_twenty_healthy_releases_is_blamed() -> None:
    blamed_count, release_count = count_blamed_releases(days_per_site=1, seed=1)

    assert (blamed_count, release_count) == (0, 20)


@pytest.mark.full
@pytest.mark.timeout(900)
def test_at_most_one_percent_of_a_thousand_healthy_releases_are_blamed() -> None:
    blamed_count, release_count = count_blamed_releases(days_per_site=50, seed=2)

    print(f"{blamed_count} of {release_count} releases were blamed")  # noqa: T201  # the documented figure
    assert blamed_count <= release_count / 100
