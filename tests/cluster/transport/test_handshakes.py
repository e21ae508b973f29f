"""Admission and eviction of TLS handshakes under load."""

from swarmlet.cluster.transport.handshake_limiter import (
    BURST,
    EVICTABLE_AFTER_S,
    MEMBER_HANDSHAKES_MAX,
    NETWORKS_MAX,
    RATE_PER_S,
    HandshakeLimiter,
)


def test_idle_unknown_clients_cannot_block_member_handshakes() -> None:
    handshakes = HandshakeLimiter(strangers_max=4)
    for number in range(100):
        assert handshakes.begin(f"10.{number}.0.1", False, 0.0).admitted

    assert all(handshakes.begin("10.0.0.1", True, 0.0).admitted for _ in range(300))


def test_an_idle_handshake_is_evicted_but_an_active_one_is_not() -> None:
    handshakes = HandshakeLimiter(strangers_max=2)
    speaking, silent = [handshakes.begin(host, False, 0.0).admitted for host in ("10.1.0.1", "10.2.0.1")]
    assert speaking and silent
    handshakes.mark_data_received(speaking)

    third = handshakes.begin("10.3.0.1", False, 0.0)
    assert third.admitted and third.evicted is silent
    handshakes.end(silent)  # as the listener does after an eviction
    handshakes.mark_data_received(third.admitted)
    assert handshakes.begin("10.4.0.1", False, 0.0).admitted is None

    handshakes.end(speaking)
    assert handshakes.begin("10.4.0.1", False, 0.0).admitted


def test_a_stalled_handshake_becomes_evictable_after_a_delay() -> None:
    handshakes = HandshakeLimiter(strangers_max=1)
    slow = handshakes.begin("10.1.0.1", False, 0.0).admitted
    assert slow
    handshakes.mark_data_received(slow)

    assert handshakes.begin("10.2.0.1", False, EVICTABLE_AFTER_S).admitted is None
    assert handshakes.begin("10.2.0.1", False, EVICTABLE_AFTER_S + 0.1).evicted is slow


def test_unknown_clients_are_rate_limited_per_network() -> None:
    handshakes = HandshakeLimiter(strangers_max=10)

    begun = [handshakes.begin(f"10.0.0.{number}", False, 0.0).admitted for number in range(200)]
    assert sum(handshake is not None for handshake in begun) == BURST
    assert handshakes.begin("10.0.1.1", False, 0.0).admitted
    assert handshakes.begin("fe80::1%eth0", False, 0.0).admitted

    assert sum(handshakes.begin("10.0.0.1", False, 1.0).admitted is not None for _ in range(200)) == RATE_PER_S
    for number in range(2 * NETWORKS_MAX):
        handshakes.begin(f"11.{number // 256}.{number % 256}.1", False, 1.0)
    assert len(handshakes._rates) == NETWORKS_MAX


def test_idle_handshakes_from_a_members_host_are_evicted_for_the_member() -> None:
    handshakes = HandshakeLimiter(strangers_max=1)
    neighbour = handshakes.begin("10.0.0.2", True, 0.0).admitted
    silent = [handshakes.begin("10.0.0.1", True, 0.0).admitted for _ in range(MEMBER_HANDSHAKES_MAX)]

    member = handshakes.begin("10.0.0.1", True, 0.0)
    assert member.admitted and member.evicted is silent[0]

    late = handshakes.begin("10.0.0.2", True, 0.0, has_descriptor=False)
    assert late.admitted and late.evicted is silent[1], "not its own host's, which has few"
    assert neighbour and handshakes.begin("10.0.0.2", True, 0.0).evicted is None


def test_the_oldest_stalled_handshake_of_a_member_host_is_evicted_first() -> None:
    handshakes = HandshakeLimiter(strangers_max=1)
    begun = [handshakes.begin("10.0.0.1", True, 0.0).admitted for _ in range(MEMBER_HANDSHAKES_MAX)]
    for handshake in begun:
        assert handshake
        handshakes.mark_data_received(handshake)

    assert handshakes.begin("10.0.0.1", True, 0.0).evicted is begun[0]

    for handshake in begun:
        assert handshake
        handshakes.end(handshake)
    assert handshakes.begin("10.0.0.1", True, 0.0).evicted is None
