"""An update that another deployment has followed before the end of its probation."""

from swarmlet.model.observed import Health, Phase
from swarmlet.model.probation import PROBATION_S
from swarmlet.model.rehearsals import DataChange
from tests.features.deployments.deployment_builders import service
from tests.features.deployments.probation.probation_builders import a_site
from tests.features.deployments.probation.test_response import list_results


def test_update_does_not_settle_in_a_crash_loop_behind_another_deployment() -> None:
    site = a_site(service("app:1"))
    site.update(service("app:2"), change=DataChange.NONE)
    site.release(service("app:2"), service("extra:1"))
    (task,) = (task for task in site.running() if task.template.image == "app:2")
    site.publish(task, Phase.BACKOFF, Health.UNKNOWN, crash_looping=True, restarts=5, message="exited with status 1")

    site.serve(after_s=PROBATION_S)
    assert list_results(site) == []

    site.publish(task, Phase.RUNNING, Health.HEALTHY)
    site.serve()
    assert "has settled" in list_results(site)[0]


def test_update_never_settles_while_its_errors_go_on() -> None:
    site = a_site(service("app:1"))
    site.update(service("app:2"), change=DataChange.NONE)
    site.fail_logins(2)
    site.release(service("app:2"), service("extra:1"))

    for _ in range(20):
        site.fail_logins()
        site.serve(after_s=PROBATION_S / 2)

    assert list_results(site) == [] and site.record.alert is not None
