"""Tests for when a data plane process starts draining and when it exits."""

from swarmlet.dataplane.protocol.lifecycle import DRAIN_MAX_S, DataPlaneLifecycle, LifecycleStage


def test_data_plane_serves_without_its_agent_for_the_grace_period() -> None:
    life = DataPlaneLifecycle(agent_timeout_s=60.0, now=0.0)
    assert life.tick(50.0, has_agent=True, can_be_found=True, connections=1) is LifecycleStage.SERVING

    assert life.tick(110.0, has_agent=False, can_be_found=True, connections=1) is LifecycleStage.SERVING
    assert life.tick(111.0, has_agent=False, can_be_found=True, connections=1) is LifecycleStage.DRAINING
    assert life.tick(112.0, has_agent=False, can_be_found=True, connections=0) is LifecycleStage.OVER


def test_data_plane_without_a_control_socket_exits_when_the_agent_disconnects() -> None:
    life = DataPlaneLifecycle(agent_timeout_s=60.0, now=0.0)

    assert life.tick(1.0, has_agent=True, can_be_found=False, connections=0) is LifecycleStage.SERVING
    assert life.tick(2.0, has_agent=False, can_be_found=False, connections=0) is LifecycleStage.OVER


def test_draining_ends_after_the_maximum_drain_time() -> None:
    life = DataPlaneLifecycle(agent_timeout_s=60.0, now=0.0)
    life.start_draining(10.0)
    life.start_draining(20.0)

    assert life.tick(10.0 + DRAIN_MAX_S, has_agent=False, can_be_found=False, connections=1) is LifecycleStage.DRAINING
    assert life.tick(11.0 + DRAIN_MAX_S, has_agent=True, can_be_found=True, connections=1) is LifecycleStage.OVER
