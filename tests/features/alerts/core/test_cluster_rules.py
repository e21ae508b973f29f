"""The alerts about backups and upgrades."""

from swarmlet.features.alerts.core.cluster_rules import AlertContext, check_backups, evaluate_cluster_rules
from swarmlet.features.backup_records.problems import STATE_OVERDUE_AFTER_S
from swarmlet.features.backup_records.records import repositories_of
from swarmlet.features.backups.core.scheduler import RETRIES, RETRY_DELAY_S
from swarmlet.model.releases.upgrades import UpgradeState
from swarmlet.model.transaction import build_write
from tests.features.backups.support import HOOK, A, cluster_with, lead, report, start_run
from tests.features.machines.upgrade.test_core import UPGRADE
from tests.workloads.controllers.controllers_builders import FakeCluster


def test_failing_backups_raise_alerts_until_one_succeeds() -> None:
    sim = cluster_with(HOOK)

    def list_rules() -> list[str]:
        facts = AlertContext(sim.state, sim.observed, A, sim.now, frozenset())
        return [condition.key.rule for condition in check_backups(facts)]

    for _ in range(1 + RETRIES):
        report(sim, start_run(sim), error="access denied")
        assert list_rules() == ["backup-failed"]

    lead(sim, 20 * RETRY_DELAY_S)
    assert list_rules() == ["backup-failed", "backup-overdue"]

    report(sim, start_run(sim))
    assert list_rules() == []


def test_a_failure_to_save_the_cluster_state_does_not_hide_that_it_is_overdue() -> None:
    sim = cluster_with(HOOK)
    repository = repositories_of(sim.state)["default"]
    sim.commit(repository.build_update(state_error="access denied", state_outdated_at=sim.now))

    facts = AlertContext(sim.state, sim.observed, A, sim.now + STATE_OVERDUE_AFTER_S + 1, frozenset())

    assert [condition.is_critical for condition in check_backups(facts)] == [False, True]


def test_failed_upgrade_raises_an_alert() -> None:
    cluster = FakeCluster.of("a")

    def list_alerts() -> list[tuple[str, str]]:
        facts = AlertContext(cluster.state, cluster.observed, A, cluster.now, frozenset())
        return [(alert.key.rule, alert.summary) for alert in evaluate_cluster_rules(facts)]

    assert cluster.commit(build_write(UPGRADE.model_copy(update={"state": UpgradeState.RUNNING}), None))
    assert list_alerts() == []

    assert cluster.commit(cluster.state.upgrade.build_update(state=UpgradeState.ROLLED_BACK, failure="a: it is down"))

    assert list_alerts() == [("upgrade-failed", "the upgrade to 2-new was rolled back: a: it is down")]
