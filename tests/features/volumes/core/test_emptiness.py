"""The leader records which volumes their nodes have measured as empty, and gives up only those of init services."""

import pytest

from swarmlet.features.volumes.core.maintenance import maintain_volumes
from swarmlet.features.volumes.core.progress import Decisions
from swarmlet.model.ids import NodeId
from swarmlet.model.spec import Mount
from swarmlet.workloads.controllers.outcome import ReconcileInput
from tests.workloads.controllers.controllers_builders import APP, FakeCluster
from tests.workloads.controllers.volume_builders import ANONYMOUS, VOLUME, deployed, lose, report, stateful, volume


def maintain(cluster: FakeCluster) -> None:
    decisions = Decisions()
    maintain_volumes(ReconcileInput(cluster.state, cluster.observed, cluster.now), decisions)
    assert all(map(cluster.commit, decisions.transactions))


def test_only_a_measurement_after_the_first_start_makes_a_volume_empty() -> None:
    cluster = deployed(stateful())

    def measure(**fields: object) -> bool:
        report(cluster, "n2", "web_data", **fields)
        maintain(cluster)
        return volume(cluster).is_empty

    assert not measure(is_empty=True)
    cluster.commit(cluster.state.volumes["web_data"].build_update(is_initialized=True))
    assert not measure(used_bytes=0)
    assert not measure(is_empty=True, role="missing")
    assert measure(is_empty=True)
    assert not measure(is_empty=False)


@pytest.mark.parametrize(
    ("mount", "is_init", "is_empty", "is_given_up"),
    [
        (ANONYMOUS, True, True, True),
        (ANONYMOUS, True, False, False),
        (ANONYMOUS, False, True, False),
        (VOLUME, True, True, False),
    ],
)
def test_an_init_service_does_not_wait_for_its_empty_volume_on_a_removed_node(
    mount: Mount, is_init: bool, is_empty: bool, is_given_up: bool
) -> None:
    cluster = deployed(stateful(mount))
    (stored,) = cluster.state.volumes.values()
    cluster.commit(stored.build_update(is_empty=is_empty))
    lose(cluster)
    service = cluster.state.services[APP]
    links = {"other": service.value.revision} if is_init else {}
    template = service.value.spec.template.model_copy(update={"linked_revisions": links})
    cluster.commit(service.build_update(spec=service.value.spec.model_copy(update={"template": template})))
    maintain(cluster)
    assert cluster.state.volumes, "its node may return"

    cluster.commit(cluster.state.nodes[NodeId("n2")].build_delete())
    maintain(cluster)

    assert (not cluster.state.volumes) == is_given_up
