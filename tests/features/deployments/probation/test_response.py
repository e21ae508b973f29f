"""What the cluster does about a regression, and about an update that fails on data that it has changed."""

import pytest

from swarmlet.features.activity.core import plan_feed
from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.plan.gate import Passage
from swarmlet.model.activity import ACTIVITY, ActivityKind
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Health, Phase
from swarmlet.model.probation import PROBATION_S
from swarmlet.model.rehearsals import DataChange
from swarmlet.workloads.controllers.stacks.deployments import list_deployment_problems
from swarmlet.workloads.controllers.stacks.lifecycle import create_deployment
from tests.features.deployments.deployment_builders import STACK, service
from tests.features.deployments.plan.plan_builders import make_plan
from tests.features.deployments.probation.probation_builders import Site, a_site, describe_update
from tests.features.deployments.test_snapshots import CLIENT, app
from tests.workloads.controllers.controllers_builders import a_stack


def list_alerts(site: Site) -> list:
    pytest.importorskip("swarmlet.features.alerts")  # it can be removed
    from swarmlet.features.alerts.core.cluster_rules import AlertContext
    from swarmlet.features.alerts.core.deployment_rules import evaluate_regressions

    node = NodeId("n1")
    return list(evaluate_regressions(AlertContext(site.state, site.observed, node, site.now, frozenset({node}))))


def list_results(site: Site) -> list[str]:
    assert all(map(site.commit, plan_feed(site.state, site.observed, site.now)))
    entries = [stored.value for stored in site.state.tables[ACTIVITY].objects.values()]
    return [entry.text for entry in entries if entry.kind is ActivityKind.DEPLOY and "deployment 2" in entry.text]


def test_update_that_has_left_the_data_alone_is_rolled_back() -> None:
    site = a_site(service("app:1"))
    site.update(service("app:2"), change=DataChange.NONE)

    site.fail_logins()
    site.run()

    assert site.outcomes() == [("healthy", 0), ("rolled back", 0), ("healthy", 1)]
    assert site.images() == {"app:1"} and not list_alerts(site)
    (result,) = list_results(site)
    assert "was rolled back: app has answered 3 of 3 requests for POST /login" in result


@pytest.mark.parametrize("change", [DataChange.EXTENDED, DataChange.REWRITTEN, DataChange.UNKNOWN])
def test_update_that_may_have_changed_the_data_stays_with_a_critical_alert(change: DataChange) -> None:
    site = a_site(service("app:1"))
    site.update(service("app:2"), change=change)

    site.fail_logins()
    site.run()

    (alert,) = list_alerts(site)
    assert site.images() == {"app:2"} and alert.is_critical and "misread" in alert.summary
    assert list_deployment_problems(site.state, lambda _: True) == [alert.summary]


def test_persons_deployment_stays_and_its_alert_has_the_command() -> None:
    site = a_site(service("app:1"))
    site.release(service("app:2"))

    site.fail_logins()
    site.run()

    (alert,) = list_alerts(site)
    assert site.images() == {"app:2"} and alert.command == "swarmlet rollback web --to 1"
    site.roll_back(to=1)
    assert not list_alerts(site)


def test_owner_hears_of_an_update_only_when_it_has_settled() -> None:
    site = a_site(service("app:1"))
    site.update(service("app:2"), change=DataChange.NONE)
    assert list_results(site) == []

    site.serve(after_s=PROBATION_S)

    (result,) = list_results(site)
    assert "has settled, after a day with no request" in result


def test_failed_update_does_not_start_old_code_that_would_misread_its_data() -> None:
    site = a_site(service("app:1"))

    site.update(service("app:bad"), change=DataChange.REWRITTEN, is_unsafe=True, rounds=60)

    assert site.outcomes() == [("healthy", 0), ("failed", 0)] and "app:1" not in site.images()
    assert "likely to misread" in site.current.notes[0]


def test_failed_update_that_has_only_extended_the_data_is_rolled_back() -> None:
    site = a_site(service("app:1"))

    site.update(service("app:bad"), change=DataChange.EXTENDED, rounds=60)

    assert site.outcomes() == [("healthy", 0), ("rolled back", 0), ("healthy", 1)]


def crash_later(site: Site) -> None:
    (task,) = site.running()
    site.stuck_images.add(task.template.image)
    site.publish(task, Phase.BACKOFF, Health.UNKNOWN, crash_looping=True, restarts=5, message="exited with status 1")
    site.serve(after_s=3600)
    site.stuck_images.clear()


@pytest.mark.parametrize("change", [DataChange.EXTENDED, DataChange.REWRITTEN])
def test_migrated_update_that_no_client_has_reached_is_restored(change: DataChange) -> None:
    site = a_site(app("1"))
    site.update(app("2"), change=change)
    assert site.statuses() == ["healthy", "healthy"]

    crash_later(site)
    site.run()

    assert site.outcomes() == [("healthy", 0), ("rolled back", 0), ("healthy", 1)]
    assert site.current.is_restore and site.images() == {"app:1"}


def test_migrated_update_that_a_client_has_reached_is_neither_restored_nor_stopped() -> None:
    site = a_site(app("1"))
    site.update(app("2"), change=DataChange.REWRITTEN)
    site.traffic[NodeId("n1")] = CLIENT

    crash_later(site)
    site.run()

    (alert,) = list_alerts(site)
    assert (site.statuses(), site.epoch(), site.count_tasks("app:2")) == (["healthy", "healthy"], 1, 1)
    assert alert.command == "swarmlet restore web --before 2" and "loses the writes since" in alert.summary


def test_application_with_a_volume_gets_its_old_image_back_if_its_data_has_the_same_shape() -> None:
    site = a_site(app("1"))
    site.update(app("2"), change=DataChange.NONE)

    site.fail_logins()
    site.run()

    assert site.images() == {"app:1"} and not site.current.is_restore


@pytest.mark.parametrize(
    ("is_update", "has_snapshot", "passage"),
    [(True, True, Passage.IS_ACTIVATED), (True, False, Passage.BEGINS_TO_WAIT), (False, True, Passage.BEGINS_TO_WAIT)],
)
def test_old_code_that_fails_on_the_new_data_holds_no_update_that_can_be_restored(
    is_update: bool, has_snapshot: bool, passage: Passage
) -> None:
    site = a_site(app("1"))
    fields = describe_update(DataChange.REWRITTEN, is_unsafe=True) | ({} if is_update else {"updates": ()})
    deployment = create_deployment(site.state, STACK, "ada", site.now).model_copy(update=fields)

    ruling = gate.rule(make_plan(site.inputs, a_stack(app("2")), deployment, snapshot=has_snapshot), None)

    assert ruling.passage is passage and ruling.deployment.avoids_overlap
