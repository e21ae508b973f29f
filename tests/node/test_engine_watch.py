"""Tests for reporting an unreachable engine and removed firewall rules."""

import time

from swarmlet.node.engine_monitor import EngineMonitor
from swarmlet.node.runtime.interface import FirewallRulesLost
from tests.node.runtime.fake_runtime import FakeRuntime


async def test_outage_problem_is_stable_and_clears_on_recovery() -> None:
    runtime, times, came_back = FakeRuntime(), iter((3600.0, 3700.0)), []
    watch = EngineMonitor(runtime, lambda: True, lambda: came_back.append(True), lambda: next(times))

    runtime.unavailable = "no socket"
    await watch.ping_engine()
    (first,) = watch.problems()
    await watch.ping_engine()

    assert watch.problems() == (first,)
    assert first.startswith("fake can't be reached, since 1970-01-01 01:00:00 UTC: ")
    runtime.unavailable = ""
    await watch.ping_engine()
    await watch.ping_engine()
    assert watch.problems() == () and came_back == [True]


async def test_rule_repairs_are_counted_and_failures_are_reported() -> None:
    runtime = FakeRuntime()
    watch = EngineMonitor(runtime, lambda: True, lambda: None, time.time)
    await watch.repair_firewall_rules()
    assert watch.networks_repaired == 0

    runtime.network_cut = True
    await watch.repair_firewall_rules()
    assert watch.networks_repaired == 1 and watch.problems() == ()

    async def refused() -> bool:
        raise FirewallRulesLost("podman", "no catatonit")

    runtime.repair_firewall_rules = refused  # type: ignore[method-assign]
    await watch.repair_firewall_rules()
    (problem,) = watch.problems()
    assert problem.endswith("podman can't restore them: no catatonit")
