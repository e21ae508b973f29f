"""A deployment that is held because its data is out of reach goes on when that is back."""

import pytest

from swarmlet.features.clones.endpoints import CloneRequest
from swarmlet.features.clones.requests import plan_clone
from swarmlet.features.deployments.plan import gate
from swarmlet.features.deployments.rehearsal import build_report_record
from swarmlet.features.deployments.stages.awaited_data import REHEARSAL_ATTEMPTS_MAX
from swarmlet.model.deployments import Deployment, DeploymentStatus, Rehearsal
from swarmlet.model.observed import Liveness
from swarmlet.model.rehearsals import RehearsalOutcome, RehearsalReport
from swarmlet.model.transaction import build_write
from swarmlet.workloads.admission import AdmissionError
from tests.features.deployments.deployment_builders import STACK, Releases, a_cluster, service
from tests.workloads.controllers.volume_builders import report

INTERRUPTED = RehearsalReport(outcome=RehearsalOutcome.NOT_REHEARSED, summary="A step on the clone has failed.")


def a_cluster_with_data(liveness: Liveness) -> Releases:
    cluster = a_cluster()
    cluster.release(service("app:1", has_volume=True))
    report(cluster, "n1")
    cluster.set_liveness("n1", liveness)
    return cluster


def hold_unrehearsed(cluster: Releases, attempts: int = 1) -> Deployment:
    """End the rehearsal of deployment 2 with an obstacle, and take that deployment through the gate."""
    number = cluster.open(DeploymentStatus.REHEARSING, rehearsal=Rehearsal(applies=True, attempts=attempts))
    assert cluster.commit(build_report_record(cluster.inputs, cluster.stored(number), INTERRUPTED, None))
    planned = gate.with_risks(cluster.stored(number).value, [], (), cluster.now)
    assert gate.choose_wait(planned, is_blocked=False) is DeploymentStatus.HELD
    assert cluster.commit(build_write(planned.with_status(DeploymentStatus.HELD, cluster.now), cluster.stored(number)))
    return planned


@pytest.mark.parametrize("liveness", [Liveness.SUSPECT, Liveness.DEAD])
def test_rehearsal_that_has_lost_its_data_is_repeated_when_that_is_back(liveness: Liveness) -> None:
    cluster = a_cluster_with_data(liveness)
    (risk,) = hold_unrehearsed(cluster).risks
    cluster.run(3)
    assert cluster.stored(2).value.status is DeploymentStatus.HELD

    cluster.set_liveness("n1", Liveness.ALIVE)
    cluster.run_until(2, DeploymentStatus.QUEUED)

    planned = gate.with_risks(cluster.stored(2).value, [], (), cluster.now)
    assert (gate.choose_wait(planned, is_blocked=False), planned.risks) == (DeploymentStatus.REHEARSING, ())
    assert risk.text == "The data of web_data is not available. The rehearsal is repeated when the data is back."


@pytest.mark.parametrize(
    ("liveness", "attempts"),
    [(Liveness.ALIVE, 1), (Liveness.DEAD, REHEARSAL_ATTEMPTS_MAX)],
    ids=["another obstacle", "the last attempt"],
)
def test_rehearsal_that_will_not_be_repeated_promises_nothing(liveness: Liveness, attempts: int) -> None:
    cluster = a_cluster_with_data(liveness)
    (risk,) = hold_unrehearsed(cluster, attempts).risks

    cluster.set_liveness("n1", Liveness.ALIVE)
    cluster.run(3)

    assert (cluster.stored(2).value.status, risk.text) == (DeploymentStatus.HELD, INTERRUPTED.summary)


@pytest.mark.parametrize(("name", "offers_restore"), [("copy", True), ("rehearsal--web-1", False)])
def test_only_a_user_s_clone_is_offered_a_restore_under_its_name(name: str, offers_restore: bool) -> None:
    cluster = a_cluster_with_data(Liveness.DEAD)

    with pytest.raises(AdmissionError, match="is not available") as refusal:
        plan_clone(cluster.inputs, STACK, CloneRequest(name=name, has_routes=False), "ada")

    assert ("swarmlet restore" in str(refusal.value)) is offers_restore
