"""How often a peer is dialled, by what became of the dials before."""

from random import Random

from swarmlet.cluster.transport.redial import BACKOFF_MAX_S, PROVEN_AFTER_S, REDIALS_MAX, Redial


def test_a_peer_that_takes_connections_and_ends_them_is_dialled_as_seldom_as_one_that_refuses() -> None:
    redial, now, dials = Redial(Random(1)), 0.0, 0

    while now < 10.0:
        dials += 1
        redial.connected(now)
        redial.lost(now + 0.001, answered=False)
        now += 0.001 + redial.pause_s(now + 0.001)

    assert dials < 25
    assert redial.pause_s(now - 0.001) <= BACKOFF_MAX_S


def test_a_lost_connection_that_was_good_is_dialled_again_at_once_until_it_is_refused() -> None:
    for answered, stood_s in ((True, 0.0), (False, PROVEN_AFTER_S)):
        redial = Redial(Random(1))
        redial.failed(0.0, refused=False)
        redial.connected(1.0)

        assert redial.lost(1.0 + stood_s, answered=answered)
        assert redial.pause_s(1.0 + stood_s) == 0.0
        assert not redial.failed(3.0, refused=True)
        assert not redial.failed(4.0, refused=False)


def test_dials_that_nobody_asked_for_come_to_an_end() -> None:
    redial = Redial(Random(1))
    redial.connected(0.0)
    redial.lost(0.0, answered=True)

    unasked = [redial.failed(float(second), refused=False) for second in range(10)]

    assert unasked == [True] * REDIALS_MAX + [False] * (10 - REDIALS_MAX)


def test_word_from_the_peer_ends_a_pause_once_a_second() -> None:
    redial = Redial(Random(1))
    assert not redial.reset_backoff(0.0)
    for _ in range(8):
        redial.failed(0.0, refused=True)

    assert redial.reset_backoff(0.1) and redial.pause_s(0.1) == 0.0
    redial.failed(0.1, refused=True)
    assert not redial.reset_backoff(0.2) and redial.pause_s(0.2) > 0.0
    assert redial.reset_backoff(1.2)
