"""A stack's points in time follow one plan."""

from typing import Any

from swarmlet.features.volumes.core import requests
from swarmlet.features.volumes.core.points import PointPlan, can_take_point, plan_points
from swarmlet.model.volumes import VolumeOptions
from tests.features.volumes.core.simulation import STACK, Simulation


def build_stack(*settings: dict[str, Any]) -> tuple[Simulation, PointPlan | None]:
    sim = Simulation(1, replicas=(1,) * len(settings), is_scripted=True)
    sim.step(5)
    for name, fields in zip(sim.names, settings, strict=True):
        options = VolumeOptions(**fields)
        sim.commit(sim.state.volumes[name].build_update(options=options, volume_class=options.volume_class))
    return sim, plan_points(sim.state, STACK)


def test_the_shortest_interval_and_the_longest_retention_apply_to_all_volumes() -> None:
    _, plan = build_stack(
        {"btrfs": True, "snapshot_interval_s": 10, "keep_snapshots_s": 0}, {"btrfs": True, "keep_snapshots_s": 600}
    )

    assert plan and (len(plan.volumes), plan.interval_s, plan.keep_s) == (2, 10, 600)


def test_a_stack_has_no_plan_unless_a_volume_asks_for_points() -> None:
    assert build_stack({}, {"btrfs": True, "keep_snapshots_s": 0})[1] is None


def test_a_plain_volume_prevents_all_points_unless_it_has_opted_out() -> None:
    sim, plan = build_stack({"btrfs": True}, {})
    assert plan and plan.plain_volumes == ["data1"] and not can_take_point(sim.state, plan)

    sim, plan = build_stack({"btrfs": True}, {"has_snapshots": False})
    assert plan and [ref.name for ref in plan.refs] == ["data0"] and can_take_point(sim.state, plan)


def test_an_operation_on_any_volume_postpones_the_point() -> None:
    sim, _ = build_stack({"btrfs": True}, {"btrfs": True})

    assert sim.request(lambda now: requests.build_snapshot(now, ["data1"], "nightly"))

    plan = plan_points(sim.state, STACK)
    assert plan and not can_take_point(sim.state, plan)
