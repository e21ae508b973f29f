"""A test restore runs in a clone, gives its backup a result, and leaves nothing behind."""

import pytest
from msgspec.structs import replace

from swarmlet.features.backup_records import records
from swarmlet.features.clones.lifecycle import TEST_TIMEOUT_S
from swarmlet.features.volumes.core.confinement import identify_copy
from swarmlet.model.backups import RestoreTestMode, RestoreTestStep
from swarmlet.model.clone_purposes import ClonePurpose
from swarmlet.model.ids import NodeId
from swarmlet.model.observed import ExceededLimit, LimitKind
from swarmlet.workloads.controllers.stacks.commands import build_stack_removal
from tests.features.backups.restore_test_cluster import (
    CLONE,
    WEB,
    a_cluster_with_a_queued_test,
    begin_test,
    end_restores,
    get_result,
    lead,
    list_remains,
)
from tests.workloads.controllers.controllers_builders import FakeCluster

every_mode = pytest.mark.parametrize("mode", [RestoreTestMode.START, RestoreTestMode.FILES])


def a_running_test(mode: RestoreTestMode = RestoreTestMode.START) -> FakeCluster:
    cluster = a_cluster_with_a_queued_test(mode=mode)
    begin_test(cluster)
    lead(cluster)
    return cluster


@every_mode
def test_clone_keeps_its_volumes_while_they_are_restored(mode: RestoreTestMode) -> None:
    cluster = a_running_test(mode)

    (volume,) = cluster.state.volumes_of_stack(CLONE)
    operation = cluster.state.operation_of(volume)
    assert operation and operation.restore_from and operation.restore_from.is_compared
    assert cluster.state.clones[CLONE].value.purpose is ClonePurpose.BACKUP_TEST
    assert get_result(cluster) is None


@every_mode
def test_passed_test_leaves_nothing_behind(mode: RestoreTestMode) -> None:
    cluster = a_running_test(mode)

    end_restores(cluster)
    lead(cluster)

    result = get_result(cluster)
    assert result and (result.error, result.has_started_services) == ("", mode is RestoreTestMode.START)
    assert list_remains(cluster) == []
    assert list(cluster.state.volumes) == ["web_data"] and list(cluster.state.stacks) == [WEB]


@every_mode
def test_failed_restore_fails_the_test(mode: RestoreTestMode) -> None:
    cluster = a_running_test(mode)

    end_restores(cluster, error="pack is damaged")
    lead(cluster)

    result = get_result(cluster)
    assert result and "pack is damaged" in result.error and not result.is_inconclusive
    assert list_remains(cluster) == []


def test_restore_that_never_ends_fails_the_test() -> None:
    cluster = a_running_test()

    cluster.now += TEST_TIMEOUT_S
    lead(cluster)

    result = get_result(cluster)
    assert result and "not restored within" in result.error
    assert list_remains(cluster) == []


@every_mode
def test_removed_clone_never_passes(mode: RestoreTestMode) -> None:
    cluster = a_running_test(mode)

    assert cluster.commit(build_stack_removal(cluster.state, CLONE))
    lead(cluster)

    result = get_result(cluster)
    assert result and "was removed" in result.error


def test_evicted_clone_casts_no_doubt_on_the_backup() -> None:
    cluster = a_running_test()
    node = cluster.nodes[NodeId("n1")]
    eviction = ExceededLimit(copy_id=identify_copy(cluster.state, CLONE), kind=LimitKind.EVICTED)

    cluster.nodes[node.id] = replace(node, exceeded_limits={CLONE: eviction})
    lead(cluster)

    result = get_result(cluster)
    assert result and result.is_inconclusive
    assert list_remains(cluster) == []


@every_mode
@pytest.mark.parametrize("step", [RestoreTestStep.RESTORING, RestoreTestStep.STARTING, RestoreTestStep.ENDED])
def test_cluster_that_is_upgraded_during_a_test_leaves_nothing_behind(
    mode: RestoreTestMode, step: RestoreTestStep
) -> None:
    cluster = a_cluster_with_a_queued_test(mode=mode)
    begin_test(cluster, as_version_4=True)
    if step is not RestoreTestStep.RESTORING:
        end_restores(cluster)
        cluster.settle()
    assert cluster.commit(records.tests_of(cluster.state)[CLONE].build_update(step=step))

    lead(cluster)

    assert [key for key in list_remains(cluster) if CLONE in key] == []
    assert get_result(cluster) is None
    if step is not RestoreTestStep.ENDED:  # the test is repeated
        begin_test(cluster)
        end_restores(cluster)
        lead(cluster)
        result = get_result(cluster)
        assert result and not result.error
    assert list_remains(cluster) == [] and list(cluster.state.volumes) == ["web_data"]
