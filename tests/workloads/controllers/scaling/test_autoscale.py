"""The autoscaler over time, with changing load, concurrent deploys and leader changes."""

from copy import deepcopy
from itertools import pairwise
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from swarmlet.model.ids import StackName
from swarmlet.model.observed import Liveness
from swarmlet.model.service.autoscale import PrometheusMetric
from swarmlet.workloads.controllers.scaling.autoscale import CHANGES_KEPT_MAX, WRITE_INTERVAL_MIN_S
from swarmlet.workloads.controllers.services import revision_history
from swarmlet.workloads.controllers.stacks import commands as stacks
from tests.tiers import scaled
from tests.workloads.controllers.controllers_builders import APP, a_service, a_stack, assert_refused
from tests.workloads.controllers.scaling_builders import LOOK_S, ScaledCluster, a_scaled_stack, by_cpu

FAST = by_cpu(stabilization_s=30)
"""A target of 50 of the 100 millicores reserved per task, and a 30 s scale-down window."""


def test_a_service_follows_its_load_up_at_once_and_down_after_the_window() -> None:
    cluster = ScaledCluster.with_service(FAST)

    cluster.live(60, load_milli=300)
    assert cluster.replicas == 6
    assert len(cluster.ready()) == 6
    cluster.live(20, load_milli=90)
    assert cluster.replicas == 6, "within the window"
    cluster.live(30, load_milli=90)

    assert cluster.replicas == 2
    cluster.settle()
    assert len(cluster.ready()) == 2


def test_scale_up_is_limited_by_the_rate_limit() -> None:
    cluster = ScaledCluster.with_service(by_cpu(replicas_max=100))

    cluster.live(60, load_milli=4_000)

    steps = [number for number, before in zip(cluster.counts, [1, *cluster.counts], strict=False) if number != before]
    assert steps == [5, 10, 20, 40]


def test_initial_replica_count_is_kept_for_one_window() -> None:
    cluster = ScaledCluster.with_service(FAST, replicas=5)

    cluster.live(25, load_milli=50)
    assert cluster.replicas == 5
    cluster.live(15, load_milli=50)

    assert cluster.replicas == 1


def test_replica_bounds_override_metrics_and_apply_immediately() -> None:
    cluster = ScaledCluster.with_service(by_cpu(replicas_min=2, replicas_max=4), replicas=2)
    cluster.live(120, load_milli=10_000)
    assert cluster.replicas == 4

    cluster.deploy(a_scaled_stack(by_cpu(replicas_min=6, replicas_max=8)))

    assert cluster.replicas == 6, "the deploy itself brings it within the new bounds"


def test_missing_metrics_keep_the_count_and_restart_the_window() -> None:
    cluster = ScaledCluster.with_service(FAST)
    cluster.live(60, load_milli=300)
    cluster.live(25, load_milli=50)
    cluster.silent = {task.id for task in cluster.running()}
    for _ in range(20):
        cluster.now += LOOK_S
        cluster.publish_usage(lambda _: None)
        cluster.reconcile()
    assert cluster.replicas == 6
    assert cluster.assess().reasons == (
        "cpu: no samples from any of 6 ready tasks yet",
        "no metrics are available, so the replica count is unchanged",
    )

    cluster.silent = set()
    cluster.live(25, load_milli=50)
    assert cluster.replicas == 6, "nobody saw a low load for a whole window"
    cluster.live(15, load_milli=50)

    assert cluster.replicas == 1


def test_period_without_a_leader_restarts_the_window() -> None:
    cluster = ScaledCluster.with_service(FAST)
    cluster.live(60, load_milli=300)
    cluster.live(20, load_milli=50)

    cluster.now += 600
    cluster.live(25, load_milli=50)
    assert cluster.replicas == 6
    cluster.live(15, load_milli=50)

    assert cluster.replicas == 1


def test_unavailable_metric_blocks_scale_down_but_not_scale_up() -> None:
    queue = PrometheusMetric(port=80, name="waiting", target_average=10)
    cluster = ScaledCluster.with_service(FAST.model_copy(update={"metrics": (queue,)}), replicas=3)

    cluster.live(120, load_milli=10)
    assert cluster.replicas == 3
    assert "scale-down is suspended while a metric is unavailable" in cluster.assess().reasons
    cluster.live(30, load_milli=300)

    assert cluster.replicas == 6


def test_metrics_of_a_node_that_is_not_alive_are_ignored() -> None:
    cluster = ScaledCluster.with_service(FAST, replicas=3)
    cluster.measure(lambda _: 100)
    assert cluster.assess().desired == 6

    cluster.set_liveness("n1", Liveness.SUSPECT)

    assert cluster.assess().proposals[0].why == (
        "cpu 100 % on average over 2 tasks, target 50 % (1 without a sample) -> 4 replicas"
    )


def test_deploy_keeps_the_autoscaled_replica_count() -> None:
    cluster = ScaledCluster.with_service(FAST)
    cluster.live(60, load_milli=300)

    unchanged = stacks.build_deploy(cluster.state, a_scaled_stack(FAST), cluster.now)
    cluster.deploy(a_scaled_stack(FAST, version="2"))

    assert unchanged.operations == ()
    assert cluster.replicas == 6
    cluster.settle()
    assert {task.template.image for task in cluster.ready()} == {"web:2"}
    assert len(cluster.ready()) == 6


def test_enabling_autoscaling_keeps_the_count_and_disabling_resets_it() -> None:
    cluster = ScaledCluster.of("n1")
    cluster.deploy(a_stack(a_service(replicas=7)))
    cluster.deploy(a_scaled_stack(FAST))
    assert cluster.replicas == 7
    cluster.settle()
    assert APP in cluster.state.autoscaling

    cluster.deploy(a_stack(a_service(replicas=3)))
    cluster.settle()

    assert cluster.replicas == 3
    assert APP not in cluster.state.autoscaling, "what was known of it is forgotten"


def test_a_removed_service_leaves_nothing_behind() -> None:
    cluster = ScaledCluster.with_service(FAST)

    assert cluster.commit(stacks.build_stack_removal(cluster.state, StackName("web")))
    cluster.settle()

    assert cluster.state.autoscaling == {}


def test_manual_scaling_of_an_autoscaled_service_is_rejected_with_a_fix() -> None:
    cluster = ScaledCluster.with_service(by_cpu(replicas_min=2, replicas_max=4), replicas=2)

    with assert_refused("autoscaled", match=r"between 2 and 4 replicas: change 'min' and 'max' at 'x-swarmlet"):
        stacks.build_scale(cluster.state, APP, 3)


def test_recent_scaling_reasons_are_kept() -> None:
    cluster = ScaledCluster.with_service(FAST)
    for _ in range(CHANGES_KEPT_MAX):
        cluster.live(60, load_milli=300)
        cluster.live(60, load_milli=50)

    changes = cluster.record.changes
    assert len(changes) == CHANGES_KEPT_MAX
    up = [change for change in changes if change.after > change.before]
    assert up[-1].why.startswith("cpu ")


def test_steady_load_causes_no_writes() -> None:
    cluster = ScaledCluster.with_service(FAST)
    cluster.live(120, load_milli=300)
    revision = cluster.store.revision

    cluster.live(600, load_milli=300)

    assert cluster.store.revision == revision


def test_fluctuating_load_causes_rate_limited_writes() -> None:
    cluster = ScaledCluster.with_service(by_cpu())
    cluster.live(60, load_milli=400)
    revision = cluster.store.revision

    for turn in range(40):
        cluster.now += 1
        cluster.measure(lambda ready: (400, 200)[turn % 2] / ready)  # noqa: B023
        cluster.reconcile()

    assert cluster.store.revision - revision <= 40 / WRITE_INTERVAL_MIN_S + 1


LOADS = st.lists(st.tuples(st.integers(1, 12), st.integers(0, 1_000)), min_size=1, max_size=6)
"""Pairs of (number of passes, load in millicores)."""


@settings(max_examples=scaled(25))
@given(LOADS, st.integers(1, 4), st.integers(0, 8), st.sampled_from([0, 15, 60, 300]))
def test_bounds_and_windows_hold_whatever_the_load(
    loads: list[tuple[int, int]], least: int, more: int, window_s: int
) -> None:
    cluster = ScaledCluster.with_service(by_cpu(least + more, least, stabilization_s=window_s), replicas=least)
    expected: list[tuple[float, int]] = [(cluster.now, least)]
    for looks, load in loads:
        for _ in range(looks):
            before = cluster.replicas
            cluster.live(LOOK_S, load)
            expected.append((cluster.now, cluster.record.levels[-1].replicas))
            assert least <= cluster.replicas <= least + more
            if cluster.replicas < before:
                recent = [number for at, number in expected if at > cluster.now - window_s]
                assert cluster.replicas >= max(recent, default=0), "more was recommended within the window"


@settings(max_examples=scaled(15))
@given(st.integers(0, 900), st.integers(1, 10), st.sampled_from([0.0, 0.03]), st.integers())
def test_constant_load_converges(load: int, replicas: int, noise: float, seed: int) -> None:
    cluster = ScaledCluster.with_service(by_cpu(replicas_max=20, stabilization_s=30), replicas=replicas)
    cluster.live(150, load)
    settled, random = cluster.replicas, Random(seed)

    for _ in range(40):
        cluster.live(LOOK_S, load * random.uniform(1 - noise, 1 + noise))

    numbers = [settled, *cluster.counts[-40:]]
    changes = [other - one for one, other in pairwise(numbers) if one != other]
    assert len(changes) <= (noise > 0), "noise may draw it over the tolerance's edge once, and never back"


@settings(max_examples=scaled(15))
@given(LOADS)
def test_a_new_leader_after_every_transaction_chooses_the_same_numbers(loads: list[tuple[int, int]]) -> None:
    """A new leader has only the committed and the observed state."""
    steady = ScaledCluster.with_service(FAST)
    troubled = deepcopy(steady)

    for looks, load in loads:
        for _ in range(looks):
            steady.live(LOOK_S, load)
            troubled.now += LOOK_S
            troubled.measure(lambda ready: load / max(ready, 1))  # noqa: B023
            for _ in range(4):
                moved = False
                while transactions := troubled.decide().transactions:
                    assert troubled.commit(transactions[0])
                    moved = True
                if not troubled.nodes_act() and not moved:
                    break
            troubled.counts.append(troubled.replicas)

    assert troubled.counts == steady.counts
    assert troubled.record.levels == steady.record.levels


def test_rollback_keeps_the_autoscaled_replica_count() -> None:
    cluster = ScaledCluster.with_service(FAST)
    cluster.deploy(a_scaled_stack(FAST, version="2"))
    cluster.settle()
    cluster.live(60, load_milli=300)

    assert cluster.commit(revision_history.roll_back_service(cluster.state, APP, None, cluster.now))
    cluster.settle()

    assert cluster.replicas == 6
    assert {task.template.image for task in cluster.ready()} == {"web:1"}
