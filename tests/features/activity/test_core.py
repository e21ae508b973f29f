"""The entries that the feed derives from the state, and those that it keeps."""

import pytest

from swarmlet.features.activity.core import ENTRIES_MAX, ENTRIES_PER_KIND_MAX, HOUR_S, RETENTION_S, plan_feed
from swarmlet.model.activity import ACTIVITY, TEXT_BYTES_MAX, Activity, ActivityKind, build_activity
from swarmlet.model.alerts import Incident
from swarmlet.model.backups import RestoreTest, VolumeBackups
from swarmlet.model.deployments import Deployment
from swarmlet.model.frozen import StoredModel
from swarmlet.model.observed import LastCrash, Liveness, Phase
from swarmlet.model.service.autoscale import AutoscalerState, ScaleChange
from swarmlet.model.service.job import Job
from swarmlet.model.transaction import Transaction, merge_all, put
from swarmlet.model.volumes import VolumeOperation, VolumeRef
from tests.features.backups.support import a_backup
from tests.workloads.controllers.controllers_builders import FakeCluster, a_service, a_stack


@pytest.fixture
def cluster() -> FakeCluster:
    created = FakeCluster.of("n1", "n2", "n3")
    created.settle()
    return created


def store(cluster: FakeCluster, *objects: StoredModel) -> None:
    assert cluster.commit(Transaction((), tuple(put(stored.key, stored) for stored in objects)))


def update(cluster: FakeCluster) -> list[Activity]:
    """Run the duty until it writes nothing, and return the feed."""
    for _ in range(50):
        if not (transactions := plan_feed(cluster.state, cluster.observed, cluster.now)):
            entries = (stored.value for stored in cluster.state.tables[ACTIVITY].objects.values())
            return sorted(entries, key=lambda entry: (entry.at, entry.text))
        assert all(map(cluster.commit, transactions))
    raise AssertionError("the feed does not settle")


def texts(cluster: FakeCluster, *kinds: str) -> list[str]:
    return [entry.text for entry in update(cluster) if entry.kind in kinds]


def a_deployment(cluster: FakeCluster, stack: str = "shop", number: int = 1, **fields: object) -> Deployment:
    times = {"created_at": cluster.now - 9, "activated_at": cluster.now - 9, "ended_at": cluster.now}
    return Deployment(stack=stack, number=number, services={}, **times | {"status": "healthy"} | fields)


def test_a_deploy_has_an_author_and_one_result_for_each_outcome(cluster: FakeCluster) -> None:
    for fields in ({"status": "rolling out", "ended_at": 0}, {"status": "failed", "reason": "web: it exits"}, {}):
        cluster.now += 1
        store(cluster, a_deployment(cluster, created_at=cluster.now // 1000 * 1000, author="ada", **fields))
        update(cluster)

    assert [(entry.kind, entry.text, entry.is_failure) for entry in update(cluster) if entry.stack] == [
        ("rollout", "ada started deployment 1 of shop", False),
        ("deploy", "deployment 1 of shop by ada has failed: web: it exits", True),
        ("deploy", "deployment 1 of shop by ada is healthy", False),
    ]


@pytest.mark.parametrize("data", [{}, {"data_at": 1.0}], ids=["rollback", "restore"])
def test_a_deployment_that_the_cluster_has_undone_has_only_a_failure_as_its_result(
    cluster: FakeCluster, data: dict[str, float]
) -> None:
    undone = a_deployment(cluster, number=2, status="rolled back", rolled_back_by=3)
    automatic = a_deployment(cluster, number=3, origin="cluster", rollback_to=1, **data)
    requested = a_deployment(cluster, number=4, author="ada", rollback_to=1, **data)
    store(cluster, undone, automatic, requested)

    results = {entry.text[:12]: entry.is_failure for entry in update(cluster) if entry.kind == "deploy"}

    assert results == {"deployment 2": True, "deployment 4": False}


def test_only_a_rollout_outside_a_deploy_gets_an_entry_of_its_own(cluster: FakeCluster) -> None:
    cluster.deploy(a_stack(a_service()))
    cluster.now += 1
    cluster.settle()
    assert texts(cluster, "rollout") == ["the cluster started deployment 1 of web, changing app"]

    cluster.commit(cluster.state.rollouts["web.app"].build_update(revision="other", started_at=cluster.now))

    assert texts(cluster, "rollout")[1:] == ["web.app began to replace its tasks"]


def test_of_two_leaders_that_plan_at_once_only_one_writes(cluster: FakeCluster) -> None:
    plans = [plan_feed(cluster.state, cluster.observed, cluster.now + delay_s) for delay_s in (0, 5)]

    assert [cluster.commit(transaction) for (transaction,) in plans] == [True, False]
    assert texts(cluster, "node") == [f"node n{number} has joined" for number in (1, 2, 3)]


def test_an_expired_entry_is_not_derived_again(cluster: FakeCluster) -> None:
    store(cluster, a_deployment(cluster))
    assert update(cluster)

    cluster.now += RETENTION_S

    assert update(cluster) == []


@pytest.mark.parametrize("stack", ["rehearsal--shop-1a", "restore-test--shop-1a"])
def test_a_temporary_copy_has_no_entries(cluster: FakeCluster, stack: str) -> None:
    store(cluster, a_deployment(cluster, stack))

    assert texts(cluster, "deploy", "rollout") == []
    assert not build_activity(cluster.now, stack, "removed").operations


def crash(cluster: FakeCluster, at: float) -> None:
    for task in cluster.tasks():
        cluster.publish(task, Phase.BACKOFF, last_crash=LastCrash(at=at, by="exit", exit_code=3, verdict="hunter2"))


def test_a_crash_loop_gets_one_entry_per_hour_and_quotes_nothing(cluster: FakeCluster) -> None:
    cluster.deploy(a_stack(a_service()))
    cluster.settle()
    cluster.now = (cluster.now // HOUR_S + 1) * HOUR_S
    for _ in range(120):
        crash(cluster, cluster.now)
        found = texts(cluster, "crash")
        cluster.now += 60

    assert [text.split(" on ")[0] for text in found] == ["a task of web.app crashed"] * 2
    assert found[0].endswith("(exit status 3)")


@pytest.mark.parametrize("ahead_s", [-2 * HOUR_S, 2 * HOUR_S, float("nan")])
def test_a_node_cannot_invent_crashes_at_other_times(cluster: FakeCluster, ahead_s: float) -> None:
    cluster.deploy(a_stack(a_service()))
    cluster.settle()
    crash(cluster, cluster.now + ahead_s)

    assert texts(cluster, "crash") == []


def fail_and_return(cluster: FakeCluster) -> None:
    for liveness in (Liveness.DEAD, Liveness.ALIVE):
        cluster.now += 10
        cluster.set_liveness("n3", liveness)
        cluster.settle()


def test_a_node_failure_is_recorded_even_if_it_ended_unseen(cluster: FakeCluster) -> None:
    update(cluster)
    fail_and_return(cluster)

    assert texts(cluster, "node")[3:] == ["node n3 has stopped responding", "node n3 is up"]


def test_a_flapping_node_does_not_flood_the_feed(cluster: FakeCluster) -> None:
    cluster.now = (cluster.now // HOUR_S + 1) * HOUR_S
    update(cluster)
    for _ in range(30):
        fail_and_return(cluster)
        found = texts(cluster, "node")

    assert found[3 + 2 * 4 :] == ["node n3 has failed 5 times within an hour"]


def test_failovers_backups_and_alerts_become_sentences(cluster: FakeCluster) -> None:
    now, volumes = cluster.now, (VolumeRef(name="shop_data", id="v", epoch=1),)
    failover = {"kind": "failover", "stack": "shop", "volumes": volumes, "source": "n1", "target": "n2"}
    times = {"started_at": now, "step_since": now}
    backup = a_backup("v", now / 86_400, id="0000000a", test=RestoreTest(backup="0000000a", finished_at=now))
    alert = {"rule": "node-lost", "subject": "n1", "severity": "critical", "summary": "n1 is silent", "command": ""}
    store(
        cluster,
        *(VolumeOperation(id=id_, step="failed", error="no replica", **failover, **times) for id_ in "ab"),
        VolumeOperation(id="c", step="done", **failover, **times),
        VolumeOperation(id="d", **failover, **times),
        VolumeBackups(name="shop_data", stack="shop", created_at=0, backups=(backup,), error="full", finished_at=now),
        Incident(id="i", opened_at=now - 120, resolved_at=now, **alert),
    )

    assert sorted(texts(cluster, "volume", "backup", "alert")) == [
        "a backup of shop_data has failed: full",
        "backup 0000000a of shop_data has passed its test restore",
        "node-lost is firing: n1 is silent",
        "node-lost of n1 is resolved after 2 min",
        "shop_data was backed up to default (1 B)",
        "the failover of shop_data from n1 to n2 has failed: no replica",
        "the failover of shop_data from n1 to n2 is complete",
    ]


def test_noisy_stacks_evict_only_their_own_oldest_entries(cluster: FakeCluster) -> None:
    store(cluster, a_deployment(cluster, "quiet"), a_deployment(cluster, "noisy0"))
    before = update(cluster)
    cluster.now += 1000
    for stack in range(ENTRIES_MAX // ENTRIES_PER_KIND_MAX + 1):
        ages_s = range(ENTRIES_PER_KIND_MAX + 10)
        noise = (build_activity(cluster.now - age_s, f"noisy{stack}", "x", kind=ActivityKind.CRASH) for age_s in ages_s)
        assert cluster.commit(merge_all(noise))

    after = update(cluster)

    assert len(after) == ENTRIES_MAX
    assert after[: len(before)] == before
    assert cluster.now - after[len(before)].at < ENTRIES_PER_KIND_MAX - 10


def test_derived_entries_beyond_the_limit_are_not_written(cluster: FakeCluster) -> None:
    store(cluster, *(a_deployment(cluster, number=number + 1) for number in range(ENTRIES_PER_KIND_MAX + 10)))

    assert len(texts(cluster, "deploy")) == ENTRIES_PER_KIND_MAX


def test_text_is_one_bounded_line(cluster: FakeCluster) -> None:
    cluster.commit(build_activity(cluster.now, "unknown", "\x1b\n" + "é" * 1000))

    (text,) = texts(cluster, "deploy")
    assert text.isprintable() and text.endswith("é...") and len(text.encode()) <= TEXT_BYTES_MAX


def test_the_autoscaler_gets_one_entry_per_hour_and_direction(cluster: FakeCluster) -> None:
    hour = cluster.now // HOUR_S * HOUR_S
    counts = ((2, 3), (3, 4), (4, 2))
    changes = [ScaleChange(at=hour + i, before=before, after=after, why="") for i, (before, after) in enumerate(counts)]
    store(cluster, AutoscalerState(service="shop.web", levels=(), changes=changes))

    assert texts(cluster, "rollout") == [
        "the autoscaler scaled shop.web from 2 to 3",
        "the autoscaler scaled shop.web from 4 to 2",
    ]


def test_a_missed_run_is_an_entry(cluster: FakeCluster) -> None:
    store(cluster, Job(service="shop.report", missed=1, missed_last=60))

    assert texts(cluster, "rollout") == ["shop.report: the run of 1970-01-01 00:01 UTC was missed"]
