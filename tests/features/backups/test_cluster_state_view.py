"""What `backup run` is told about the saved cluster state."""

import pytest

from swarmlet.features.backup_records.records import repositories_of
from swarmlet.features.backups.views import _describe_cluster_state
from tests.features.backups.test_stack_sets import two_node_stack


@pytest.mark.parametrize(("failed_at", "expected"), [(0.0, "saving"), (5.0, "failed")])
def test_earlier_error_does_not_count_while_its_retry_is_under_way(failed_at: float, expected: str) -> None:
    sim = two_node_stack()
    repository = repositories_of(sim.state)["default"]

    sim.commit(repository.build_update(state_outdated_at=1.0, state_error="no space", state_failed_at=failed_at))

    assert _describe_cluster_state(sim.state, "default") == expected
