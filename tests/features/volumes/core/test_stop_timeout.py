"""How long a move waits for its tasks to stop."""

import pytest

from swarmlet.features.volumes.core.progress import RESPONSE_TIMEOUT_S, Decisions, advance_operations
from swarmlet.model.spec import DependencyCondition
from swarmlet.workloads.controllers.dependency_status import ORDER_WAIT_S
from swarmlet.workloads.controllers.outcome import ReconcileInput
from tests.workloads.controllers.controllers_builders import a_service, a_template
from tests.workloads.controllers.volume_builders import begin_move, deployed, stateful


@pytest.mark.parametrize(("depends_on", "order_wait_s"), [({}, 0), ({"db": DependencyCondition.STARTED}, ORDER_WAIT_S)])
def test_move_allows_for_the_wait_for_dependents(
    depends_on: dict[str, DependencyCondition], order_wait_s: float
) -> None:
    cluster = deployed(stateful(name="db"), a_service(depends_on=depends_on))
    begin_move(cluster)
    (operation,) = cluster.state.volume_operations.values()
    assert cluster.commit(operation.build_update(source="n2", target="n1"))
    fails_at = cluster.now + RESPONSE_TIMEOUT_S + order_wait_s + a_template().stop_timeout_s

    def has_failed(now: float) -> bool:
        decisions = Decisions()
        advance_operations(ReconcileInput(cluster.state, cluster.observed, now), decisions)
        return bool(decisions.transactions)

    assert not has_failed(fails_at - 1)
    assert has_failed(fails_at)
