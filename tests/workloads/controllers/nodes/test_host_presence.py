"""Whose host is there though its agent is gone: it refuses connections."""

from swarmlet.model.ids import NodeId
from swarmlet.model.observed import Liveness
from swarmlet.workloads.controllers.nodes.failure_detection import (
    FAILURE_REPORT_TTL_S,
    TCP_PROBE_EVERY_S,
    TCP_PROBE_WITHIN_S,
    HostPresence,
    TcpProbeResult,
)

N1, N2 = NodeId("n1"), NodeId("n2")
GRACE_S = 60.0


def test_only_silent_agents_hosts_are_probed_and_not_all_the_time() -> None:
    presence = HostPresence(GRACE_S)
    liveness = {N1: Liveness.SUSPECT, N2: Liveness.ALIVE, NodeId("n3"): Liveness.LEFT}

    assert presence.observe(liveness, 0.0) == [N1]
    presence.record_probe(N1, TcpProbeResult.REFUSED, now=0.1)

    assert presence.observe(liveness, 0.2) == []
    assert presence.observe(liveness, 0.1 + TCP_PROBE_EVERY_S) == [N1]


def test_a_host_that_refuses_is_there_until_it_falls_silent() -> None:
    presence = HostPresence(GRACE_S)
    presence.observe({N1: Liveness.DEAD}, 0.0)

    assert presence.record_probe(N1, TcpProbeResult.REFUSED, now=0.1)
    assert presence.hosts_up_without_agent(0.1) == {N1}
    assert not presence.record_probe(N1, TcpProbeResult.REFUSED, now=1.1), "no news"

    assert presence.record_probe(N1, TcpProbeResult.UNANSWERED, now=2.1)
    assert presence.hosts_up_without_agent(2.1) == frozenset()


def test_a_host_is_undecided_for_the_moment_that_the_first_probe_takes() -> None:
    presence = HostPresence(GRACE_S)
    presence.observe({N1: Liveness.DEAD, N2: Liveness.DEAD}, 0.0)
    presence.record_probe(N1, TcpProbeResult.UNANSWERED, now=0.1)

    assert presence.awaiting_first_probe(0.1) == {N2}
    assert presence.awaiting_first_probe(2 * TCP_PROBE_WITHIN_S) == frozenset(), (
        "nobody waits for a probe that never ends"
    )


def test_after_the_agents_grace_period_a_host_is_left_alone() -> None:
    presence = HostPresence(GRACE_S)
    presence.observe({N1: Liveness.DEAD}, 0.0)
    presence.record_probe(N1, TcpProbeResult.REFUSED, now=0.1)

    assert presence.observe({N1: Liveness.DEAD}, 2 * GRACE_S) == []
    assert presence.hosts_up_without_agent(2 * GRACE_S) == frozenset()


def test_an_agent_that_is_coming_back_is_not_taken_for_one_that_stands_still() -> None:
    presence = HostPresence(GRACE_S)
    presence.observe({N1: Liveness.DEAD, N2: Liveness.DEAD}, 0.0)
    presence.record_probe(N1, TcpProbeResult.REFUSED, now=0.1)

    assert not presence.record_probe(N1, TcpProbeResult.TAKEN, now=1.1), "its port is open before gossip knows it"
    presence.record_probe(N2, TcpProbeResult.TAKEN, now=1.1)

    assert presence.hosts_up_without_agent(1.1) == {N1}


def test_the_host_of_an_agent_that_is_back_has_been_there_until_all_voters_know_it() -> None:
    presence = HostPresence(GRACE_S)
    presence.observe({N1: Liveness.DEAD}, 0.0)
    presence.record_probe(N1, TcpProbeResult.REFUSED, now=0.1)

    assert presence.observe({N1: Liveness.ALIVE}, 1.0) == []
    assert presence.hosts_up_without_agent(1.0) == {N1}
    presence.observe({N1: Liveness.ALIVE}, 1.0 + FAILURE_REPORT_TTL_S)
    assert presence.hosts_up_without_agent(1.0 + FAILURE_REPORT_TTL_S) == frozenset()

    assert presence.observe({N1: Liveness.SUSPECT}, 100.0) == [N1], "and begins anew when it is missed again"
