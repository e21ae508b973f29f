"""The data that an automatic restore has replaced expires, by the records that real restores leave."""

from swarmlet.features.deployments.stages.saved_data import maintain_saved_data
from swarmlet.features.deployments.undo.restores import build_restore_start, plan_restore
from swarmlet.features.volumes.snapshots.lifetimes import DEPLOY_SNAPSHOT_KEPT_S, CollectionFacts, select_expired
from swarmlet.model.volumes import SnapshotInfo
from tests.features.deployments.deployment_builders import STACK
from tests.features.deployments.test_snapshots import DATABASE, StatefulReleases, app
from tests.workloads.controllers.volume_builders import VOLUME

REPLACED_NAME = "before-epoch-2"


def deploy_twice(version: str) -> StatefulReleases:
    cluster = StatefulReleases.of("n1")
    cluster.restarts_of_bad = 3
    cluster.bad_images.add("app:bad")
    cluster.deploy_services(app("1"), DATABASE)
    cluster.deploy_services(app(version), DATABASE)
    cluster.run()
    return cluster


def list_expired(cluster: StatefulReleases, age_s: float) -> list[str]:
    volume = cluster.state.volumes[VOLUME.source].value
    assert volume.epoch == 2
    replaced = SnapshotInfo(name=REPLACED_NAME, created_at=cluster.now, epoch=1)
    return select_expired(CollectionFacts(cluster.state, volume, [replaced], cluster.now + age_s, volume.options))


def test_the_data_that_an_automatic_restore_has_replaced_expires_after_a_week() -> None:
    cluster = deploy_twice("bad")

    assert list_expired(cluster, DEPLOY_SNAPSHOT_KEPT_S - 1) == []
    assert list_expired(cluster, DEPLOY_SNAPSHOT_KEPT_S + 1) == [REPLACED_NAME]


def test_it_also_expires_once_the_restore_has_left_the_history() -> None:
    cluster = deploy_twice("bad")
    assert all(map(cluster.commit, list(maintain_saved_data(cluster.inputs, STACK))))

    for number in (2, 3):
        assert cluster.commit(cluster.stored(number).build_delete())

    assert list_expired(cluster, DEPLOY_SNAPSHOT_KEPT_S + 1) == [REPLACED_NAME]


def test_the_data_that_a_person_s_restore_has_replaced_stays() -> None:
    cluster = deploy_twice("2")
    plan = plan_restore(cluster.inputs, STACK, before=2, author="ada")
    assert cluster.commit(build_restore_start(cluster.inputs, plan))
    cluster.run()
    assert all(map(cluster.commit, list(maintain_saved_data(cluster.inputs, STACK))))

    assert list_expired(cluster, 100 * DEPLOY_SNAPSHOT_KEPT_S) == []
