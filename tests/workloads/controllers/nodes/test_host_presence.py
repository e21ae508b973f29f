"""Detecting a host that is up while its agent is down: it refuses TCP connections."""

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.workloads.controllers.nodes.failure_detection import (
    FAILURE_REPORT_TTL_S,
    TCP_PROBE_INTERVAL_S,
    TCP_PROBE_TIMEOUT_S,
    HostReachabilityTracker,
    TcpProbeResult,
)

N1, N2 = NodeId("n1"), NodeId("n2")
GRACE_S = 60.0


def test_only_hosts_of_silent_agents_are_probed_and_at_intervals() -> None:
    presence = HostReachabilityTracker(GRACE_S)
    liveness = {N1: Liveness.SUSPECT, N2: Liveness.ALIVE, NodeId("n3"): Liveness.LEFT}

    assert presence.observe(liveness, 0.0) == [N1]
    presence.record_probe(N1, TcpProbeResult.REFUSED, now=0.1)

    assert presence.observe(liveness, 0.2) == []
    assert presence.observe(liveness, 0.1 + TCP_PROBE_INTERVAL_S) == [N1]


def test_host_refusing_connections_is_up_until_it_stops_responding() -> None:
    presence = HostReachabilityTracker(GRACE_S)
    presence.observe({N1: Liveness.DEAD}, 0.0)

    assert presence.record_probe(N1, TcpProbeResult.REFUSED, now=0.1)
    assert presence.hosts_up_without_agent(0.1) == {N1}
    assert not presence.record_probe(N1, TcpProbeResult.REFUSED, now=1.1), "no news"

    assert presence.record_probe(N1, TcpProbeResult.UNANSWERED, now=2.1)
    assert presence.hosts_up_without_agent(2.1) == frozenset()


def test_host_state_is_undecided_until_the_first_probe_ends() -> None:
    presence = HostReachabilityTracker(GRACE_S)
    presence.observe({N1: Liveness.DEAD, N2: Liveness.DEAD}, 0.0)
    presence.record_probe(N1, TcpProbeResult.UNANSWERED, now=0.1)

    assert presence.awaiting_first_probe(0.1) == {N2}
    assert presence.awaiting_first_probe(2 * TCP_PROBE_TIMEOUT_S) == frozenset(), (
        "nobody waits for a probe that never ends"
    )


def test_probing_stops_after_the_agent_grace_period() -> None:
    presence = HostReachabilityTracker(GRACE_S)
    presence.observe({N1: Liveness.DEAD}, 0.0)
    presence.record_probe(N1, TcpProbeResult.REFUSED, now=0.1)

    assert presence.observe({N1: Liveness.DEAD}, 2 * GRACE_S) == []
    assert presence.hosts_up_without_agent(2 * GRACE_S) == frozenset()


def test_restarting_agent_is_not_mistaken_for_a_hung_one() -> None:
    presence = HostReachabilityTracker(GRACE_S)
    presence.observe({N1: Liveness.DEAD, N2: Liveness.DEAD}, 0.0)
    presence.record_probe(N1, TcpProbeResult.REFUSED, now=0.1)

    assert not presence.record_probe(N1, TcpProbeResult.TAKEN, now=1.1), "its port is open before gossip knows it"
    presence.record_probe(N2, TcpProbeResult.TAKEN, now=1.1)

    assert presence.hosts_up_without_agent(1.1) == {N1}


def test_host_of_a_recovered_agent_stays_up_until_failure_reports_expire() -> None:
    presence = HostReachabilityTracker(GRACE_S)
    presence.observe({N1: Liveness.DEAD}, 0.0)
    presence.record_probe(N1, TcpProbeResult.REFUSED, now=0.1)

    assert presence.observe({N1: Liveness.ALIVE}, 1.0) == []
    assert presence.hosts_up_without_agent(1.0) == {N1}
    presence.observe({N1: Liveness.ALIVE}, 1.0 + FAILURE_REPORT_TTL_S)
    assert presence.hosts_up_without_agent(1.0 + FAILURE_REPORT_TTL_S) == frozenset()

    assert presence.observe({N1: Liveness.SUSPECT}, 100.0) == [N1], "and begins anew when it is missed again"
