"""The properties of alerts in simulated outages and expected waits, and planted bugs that the simulation must catch."""

from collections.abc import Callable
from math import inf

import pytest

from swarmlet.features.alerts.core import cluster_rules, incidents
from swarmlet.features.alerts.core.cluster_rules import AlertContext
from swarmlet.features.alerts.core.expected_waits import ExpectedWait, ExpectedWaits
from swarmlet.features.alerts.core.incidents import AlertCondition, AlertKey, CauseGraph, IncidentTracker
from swarmlet.features.alerts.core.service_rules import ServiceAlertRules
from swarmlet.features.backup_records.problems import find_problems
from swarmlet.model.alerts import AlertRule
from tests.features.alerts.core import scenarios
from tests.features.alerts.core.scenarios import EXPECTED_WAITS, FAULTS, simulate
from tests.features.alerts.core.simulation import Scenario, Violation

SCENARIOS = (*FAULTS, *EXPECTED_WAITS)
Plant = Callable[[pytest.MonkeyPatch], None]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_properties_hold(scenario: Scenario) -> None:
    simulate(scenario, seed=SCENARIOS.index(scenario))


@pytest.mark.full
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_properties_hold_for_more_seeds(scenario: Scenario) -> None:
    for seed in range(100, 105):
        simulate(scenario, seed)


def _ignore_severity(patch: pytest.MonkeyPatch) -> None:
    def list_all(graph: CauseGraph, key: AlertKey, effect: AlertCondition) -> list[AlertCondition]:
        return [cause for cause in graph._conditions.get(key, ()) if cause.incident_key != effect.incident_key]

    patch.setattr(CauseGraph, "_list_inhibitors", list_all)


def _blame_serving_dependencies(patch: pytest.MonkeyPatch) -> None:
    list_causes = ServiceAlertRules._possible_causes

    def list_more(rules: ServiceAlertRules, tasks: list) -> list[AlertKey]:
        crash_loops = [AlertKey(AlertRule.CRASH_LOOP, f"web.{name}") for name in rules._service.spec.depends_on]
        return [*list_causes(rules, tasks), *crash_loops]

    patch.setattr(ServiceAlertRules, "_possible_causes", list_more)


def _share_backup_incident(patch: pytest.MonkeyPatch) -> None:
    def find_without_kinds(*arguments: object) -> list:
        return [problem._replace(kind="") for problem in find_problems(*arguments)]

    patch.setattr(cluster_rules, "find_problems", find_without_kinds)


def _share_disk_incident(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AlertContext, "failed_disk_key", lambda _, node: AlertKey(AlertRule.DISK_FILLING, node))


def _forget_inhibited_incidents(patch: pytest.MonkeyPatch) -> None:
    find_explanations = CauseGraph.find_explanations

    def find_for_this_term(graph: CauseGraph, effect: AlertCondition, _began_at: float) -> list:
        return find_explanations(graph, effect, inf if effect.incident_key in graph._open_incidents else 0)

    patch.setattr(CauseGraph, "find_explanations", find_for_this_term)


def _replace(owner: object, name: str, value: object) -> Plant:
    return lambda patch: patch.setattr(owner, name, value)


NOBODY = "paged nobody"
NEEDLESS = "needless page"
TWICE = "paged twice"
PLANTED: dict[str, tuple[Plant, Scenario, str]] = {
    "ignoring severity": (_ignore_severity, scenarios.outage_just_after_a_warning, f"a warning inhibits|{NOBODY}"),
    "blaming a dependency that serves": (
        _blame_serving_dependencies,
        scenarios.outage_beside_a_dependency_that_pages_but_serves,
        NOBODY,
    ),
    "old causes explain everything": (
        _replace(incidents, "CONSEQUENCE_WITHIN_S", inf),
        scenarios.dependent_fails_long_after_its_dependency,
        NOBODY,
    ),
    "silenced causes inhibit": (
        _replace(incidents, "_is_notified", lambda *_: True),
        scenarios.silenced_dependency_fails,
        NOBODY,
    ),
    "forgetting when an effect began": (_forget_inhibited_incidents, scenarios.dependency_fails, TWICE),
    "no time to recover": (
        _replace(incidents, "RECOVERY_S", 1.0),
        scenarios.dependent_recovers_after_its_dependency,
        f"{NEEDLESS}|{TWICE}",
    ),
    "not waiting for causes": (_replace(CauseGraph, "find_delay_s", lambda *_: None), scenarios.data_is_missing, TWICE),
    "one incident for all backup faults": (
        _share_backup_incident,
        scenarios.backups_fail_in_several_ways,
        "no new incident",
    ),
    "one incident for all disk faults": (_share_disk_incident, scenarios.disk_fails_after_it_was_nearly_full, NOBODY),
    "frozen summaries": (
        _replace(IncidentTracker, "_refresh_summaries", lambda *_: []),
        scenarios.replicas_fail_one_by_one,
        "stale",
    ),
    "no expected waits": (_replace(ExpectedWaits, "find_wait", lambda *_, **__: None), scenarios.move, NEEDLESS),
    "endless waits": (
        _replace(ExpectedWaits, "find_wait", lambda *_, **__: ExpectedWait(inf, None)),
        scenarios.move_is_stuck,
        NOBODY,
    ),
    "ignoring progress": (
        _replace(ExpectedWaits, "_measure_data_progress", lambda _: None),
        scenarios.long_restore,
        NEEDLESS,
    ),
}
"""Each bug with the scenario that catches it, and the violation."""


@pytest.mark.full
@pytest.mark.parametrize("bug", PLANTED)
def test_a_planted_bug_is_caught(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    plant, scenario, violation = PLANTED[bug]
    plant(monkeypatch)

    with pytest.raises(Violation, match=violation):
        for seed in range(5):
            simulate(scenario, seed)
