"""When a traffic process lets go of its ports, and when it ends."""

from swarmlet.network.protocol.lifecycle import DRAIN_MAX_S, DataPlaneLifecycle, LifecycleStage


def test_it_outlives_its_agent_for_as_long_as_the_cluster_waits_for_that() -> None:
    life = DataPlaneLifecycle(away_max_s=60.0, now=0.0)
    assert life.tick(50.0, has_agent=True, can_be_found=True, connections=1) is LifecycleStage.SERVING

    assert life.tick(110.0, has_agent=False, can_be_found=True, connections=1) is LifecycleStage.SERVING
    assert life.tick(111.0, has_agent=False, can_be_found=True, connections=1) is LifecycleStage.DRAINING
    assert life.tick(112.0, has_agent=False, can_be_found=True, connections=0) is LifecycleStage.OVER


def test_without_a_socket_it_serves_only_while_an_agent_is_connected() -> None:
    life = DataPlaneLifecycle(away_max_s=60.0, now=0.0)

    assert life.tick(1.0, has_agent=True, can_be_found=False, connections=0) is LifecycleStage.SERVING
    assert life.tick(2.0, has_agent=False, can_be_found=False, connections=0) is LifecycleStage.OVER


def test_connections_may_take_a_day_to_end() -> None:
    life = DataPlaneLifecycle(away_max_s=60.0, now=0.0)
    life.start_draining(10.0)
    life.start_draining(20.0)

    assert life.tick(10.0 + DRAIN_MAX_S, has_agent=False, can_be_found=False, connections=1) is LifecycleStage.DRAINING
    assert life.tick(11.0 + DRAIN_MAX_S, has_agent=True, can_be_found=True, connections=1) is LifecycleStage.OVER
