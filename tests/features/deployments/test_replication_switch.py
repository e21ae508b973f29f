"""Turning replication on for a running stack, with the leader's real cores and simulated nodes."""

from collections import Counter
from dataclasses import dataclass, field

import pytest

from swarmlet.features.volumes.core.maintenance import maintain_volumes
from swarmlet.features.volumes.core.progress import Decisions
from swarmlet.model.ids import TaskId
from swarmlet.model.objects import Task
from swarmlet.model.spec import ServiceSpec
from swarmlet.model.volumes import OperationKind, VolumeClass, VolumeOptions
from swarmlet.workloads.controllers.volumes.provisioning import build_provisioning
from tests.features.deployments.deployment_builders import service
from tests.features.deployments.test_snapshots import DATABASE_VOLUME, StatefulReleases
from tests.workloads.controllers.controllers_builders import APP
from tests.workloads.controllers.volume_builders import ANONYMOUS, VOLUME

TWO_COPIES = VolumeOptions(replicas=2)


@dataclass
class ConvertingReleases(StatefulReleases):
    """A cluster that also converts volumes, and remembers every new task."""

    started: dict[tuple[TaskId, int], Task] = field(default_factory=dict)

    converts_at: float = 0.0

    def run(self, rounds: int = 40) -> None:
        for _ in range(rounds):
            earlier = self._map_starts()
            super().run(1)
            self.started |= {start: task for start, task in self._map_starts().items() if start not in earlier}
            if self.now >= self.converts_at:
                self.maintain()

    def _map_starts(self) -> dict[tuple[TaskId, int], Task]:
        return {(id_, stored.value.resumptions): stored.value for id_, stored in self.state.tasks.items()}

    def maintain(self) -> None:
        decisions = Decisions()
        maintain_volumes(self.inputs, decisions)
        assert not decisions.faults
        for transaction in decisions.transactions:
            self.commit(transaction)

    def count_starts(self) -> dict[str, int]:
        return Counter(task.template.image for task in self.started.values())


def build_shop(*, is_replicated: bool) -> list[ServiceSpec]:
    app = service("app:1", after="migrate").with_mounts([VOLUME])
    database = service("postgres:17").with_mounts([DATABASE_VOLUME])
    return [service("migrate:1"), *(replicate(spec) if is_replicated else spec for spec in (app, database))]


def replicate(spec: ServiceSpec) -> ServiceSpec:
    options = {mount.source: TWO_COPIES for mount in spec.template.mounts if mount.source}
    return spec.model_copy(update={"volume_options": options, "replicates_anonymous_volumes": True})


def list_storage(cluster: ConvertingReleases) -> set[tuple[VolumeClass, int]]:
    return {(stored.value.volume_class, stored.value.options.replicas) for stored in cluster.state.volumes.values()}


@pytest.mark.parametrize("takes_snapshot", [True, False])
def test_each_service_restarts_once(takes_snapshot: bool) -> None:
    cluster = ConvertingReleases.of("n1")
    cluster.release(*build_shop(is_replicated=False))
    cluster.started.clear()
    cluster.converts_at = cluster.now + 12  # a rollout would be over by then

    cluster.release(*build_shop(is_replicated=True), takes_snapshot=takes_snapshot)

    assert cluster.statuses() == ["healthy", "healthy"]
    assert cluster.count_starts() == {"migrate:1": 1, "app:1": 1, "postgres:17": 1}
    assert list_storage(cluster) == {(VolumeClass.BTRFS, 2)}
    assert cluster.running()[0].template.needs_lease


def test_new_code_in_the_same_deploy_still_waits_for_the_snapshot() -> None:
    cluster = ConvertingReleases.of("n1")
    cluster.release(service("app:1", has_volume=True))
    database = replicate(service("postgres:17").with_mounts([DATABASE_VOLUME]))

    cluster.activate(replicate(service("app:2", has_volume=True)), database, takes_snapshot=True)
    for _ in range(40):
        cluster.run(1)
        assert "app:2" not in cluster.count_starts() or cluster.history()[1].has_started

    assert cluster.images() == {"app:2", "postgres:17"}


def test_volumes_of_one_service_are_converted_together() -> None:
    cluster = ConvertingReleases.of("n1")
    app = service("app:1").with_mounts([VOLUME, DATABASE_VOLUME.model_copy(update={"target": "/db"})])
    cluster.release(app)
    cluster.activate(replicate(app))

    # The leader stores each volume's new settings in a transaction of its own.
    assert cluster.commit(cluster.state.volumes["web_data"].build_update(options=TWO_COPIES))
    cluster.maintain()
    cluster.run()

    operations = [stored.value for stored in cluster.state.volume_operations.values()]
    assert [(operation.kind, len(operation.volumes)) for operation in operations] == [(OperationKind.MOVE, 2)]


def test_writer_of_an_anonymous_volume_restarts_once_and_gets_a_lease() -> None:
    cluster = ConvertingReleases.of("n1")
    app = service("app:1").with_mounts([ANONYMOUS])
    cluster.release(app)
    cluster.started.clear()

    cluster.release(replicate(app), takes_snapshot=True)

    assert [task.template.needs_lease for task in cluster.started.values()] == [True]
    assert (cluster.statuses(), list_storage(cluster)) == (["healthy", "healthy"], {(VolumeClass.BTRFS, 2)})


def test_writer_gets_its_lease_back_although_its_volume_needs_no_conversion() -> None:
    cluster = ConvertingReleases.of("n1")
    cluster.release(replicate(service("app:1").with_mounts([ANONYMOUS])))
    app = service("app:2").with_mounts([ANONYMOUS])
    cluster.release(app)
    assert not cluster.running()[0].template.needs_lease

    cluster.release(replicate(app))

    assert cluster.running()[0].template.needs_lease


def test_first_task_on_the_volume_of_an_image_has_a_lease() -> None:
    cluster = ConvertingReleases.of("n1")
    cluster.activate(replicate(service("app:1")))
    cluster.reconcile()
    (first,) = cluster.running(APP)

    assert cluster.commit(build_provisioning(cluster.state, first.node, first.id, cluster.now, ["/var/lib/db"]))
    assert cluster.state.tasks[first.id].value.volumes == {}
    cluster.run()

    (task,) = cluster.running(APP)
    assert (list(task.volumes), task.template.needs_lease) == (["/var/lib/db"], True)
    assert list_storage(cluster) == {(VolumeClass.BTRFS, 2)}


def test_service_without_data_needs_no_lease_and_keeps_its_task() -> None:
    cluster = ConvertingReleases.of("n1")
    cluster.release(service("app:1"))

    cluster.release(replicate(service("app:1")))

    assert [task.template.needs_lease for task in cluster.started.values()] == [False]
