"""Who may begin a handshake when many want to."""

from swarmlet.cluster.transport.handshake_limiter import (
    BURST,
    EVICTABLE_AFTER_S,
    MEMBER_HANDSHAKES_MAX,
    NETWORKS_MAX,
    RATE_PER_S,
    HandshakeLimiter,
)


def test_a_member_gets_through_however_many_strangers_say_nothing() -> None:
    handshakes = HandshakeLimiter(strangers_max=4)
    for number in range(100):
        assert handshakes.begin(f"10.{number}.0.1", False, 0.0).begun

    assert all(handshakes.begin("10.0.0.1", True, 0.0).begun for _ in range(300))


def test_one_who_says_nothing_makes_room_for_the_next_and_one_who_speaks_does_not() -> None:
    handshakes = HandshakeLimiter(strangers_max=2)
    speaking, silent = [handshakes.begin(host, False, 0.0).begun for host in ("10.1.0.1", "10.2.0.1")]
    assert speaking and silent
    handshakes.mark_data_received(speaking)

    third = handshakes.begin("10.3.0.1", False, 0.0)
    assert third.begun and third.evicted is silent
    handshakes.end(silent)  # as its shell does when it hears of it
    handshakes.mark_data_received(third.begun)
    assert handshakes.begin("10.4.0.1", False, 0.0).begun is None

    handshakes.end(speaking)
    assert handshakes.begin("10.4.0.1", False, 0.0).begun


def test_one_who_has_spoken_and_does_not_get_on_makes_room_after_a_while() -> None:
    handshakes = HandshakeLimiter(strangers_max=1)
    slow = handshakes.begin("10.1.0.1", False, 0.0).begun
    assert slow
    handshakes.mark_data_received(slow)

    assert handshakes.begin("10.2.0.1", False, EVICTABLE_AFTER_S).begun is None
    assert handshakes.begin("10.2.0.1", False, EVICTABLE_AFTER_S + 0.1).evicted is slow


def test_a_network_of_strangers_has_a_rate_which_others_do_not_feel() -> None:
    handshakes = HandshakeLimiter(strangers_max=10)

    begun = [handshakes.begin(f"10.0.0.{number}", False, 0.0).begun for number in range(200)]
    assert sum(each is not None for each in begun) == BURST
    assert handshakes.begin("10.0.1.1", False, 0.0).begun
    assert handshakes.begin("fe80::1%eth0", False, 0.0).begun

    assert sum(handshakes.begin("10.0.0.1", False, 1.0).begun is not None for _ in range(200)) == RATE_PER_S
    for number in range(2 * NETWORKS_MAX):
        handshakes.begin(f"11.{number // 256}.{number % 256}.1", False, 1.0)
    assert len(handshakes._rates) == NETWORKS_MAX


def test_whoever_else_dials_from_a_members_host_and_says_nothing_makes_room_for_it() -> None:
    handshakes = HandshakeLimiter(strangers_max=1)
    neighbour = handshakes.begin("10.0.0.2", True, 0.0).begun
    silent = [handshakes.begin("10.0.0.1", True, 0.0).begun for _ in range(MEMBER_HANDSHAKES_MAX)]

    member = handshakes.begin("10.0.0.1", True, 0.0)
    assert member.begun and member.evicted is silent[0]

    late = handshakes.begin("10.0.0.2", True, 0.0, has_descriptor=False)
    assert late.begun and late.evicted is silent[1], "not its own host's, which has few"
    assert neighbour and handshakes.begin("10.0.0.2", True, 0.0).evicted is None


def test_of_a_members_handshakes_that_get_nowhere_the_first_gives_way() -> None:
    handshakes = HandshakeLimiter(strangers_max=1)
    begun = [handshakes.begin("10.0.0.1", True, 0.0).begun for _ in range(MEMBER_HANDSHAKES_MAX)]
    for each in begun:
        assert each
        handshakes.mark_data_received(each)

    assert handshakes.begin("10.0.0.1", True, 0.0).evicted is begun[0]

    for each in begun:
        assert each
        handshakes.end(each)
    assert handshakes.begin("10.0.0.1", True, 0.0).evicted is None
