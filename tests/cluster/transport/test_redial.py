"""How often a peer is dialled, by what became of the dials before."""

from random import Random

from swarmlet.cluster.transport.redial import BACKOFF_MAX_S, REDIALS_MAX, STABLE_AFTER_S, RedialPolicy


def test_a_peer_that_takes_connections_and_ends_them_is_dialled_as_seldom_as_one_that_refuses() -> None:
    redial, now, dials = RedialPolicy(Random(1)), 0.0, 0

    while now < 10.0:
        dials += 1
        redial.on_connected(now)
        redial.on_connection_lost(now + 0.001, answered=False)
        now += 0.001 + redial.remaining_backoff_s(now + 0.001)

    assert dials < 25
    assert redial.remaining_backoff_s(now - 0.001) <= BACKOFF_MAX_S


def test_a_lost_connection_that_was_good_is_dialled_again_at_once_until_it_is_refused() -> None:
    for answered, stood_s in ((True, 0.0), (False, STABLE_AFTER_S)):
        redial = RedialPolicy(Random(1))
        redial.on_dial_failed(0.0, refused=False)
        redial.on_connected(1.0)

        assert redial.on_connection_lost(1.0 + stood_s, answered=answered)
        assert redial.remaining_backoff_s(1.0 + stood_s) == 0.0
        assert not redial.on_dial_failed(3.0, refused=True)
        assert not redial.on_dial_failed(4.0, refused=False)


def test_dials_that_nobody_asked_for_come_to_an_end() -> None:
    redial = RedialPolicy(Random(1))
    redial.on_connected(0.0)
    redial.on_connection_lost(0.0, answered=True)

    unasked = [redial.on_dial_failed(float(second), refused=False) for second in range(10)]

    assert unasked == [True] * REDIALS_MAX + [False] * (10 - REDIALS_MAX)


def test_word_from_the_peer_ends_a_pause_once_a_second() -> None:
    redial = RedialPolicy(Random(1))
    assert not redial.reset_backoff(0.0)
    for _ in range(8):
        redial.on_dial_failed(0.0, refused=True)

    assert redial.reset_backoff(0.1) and redial.remaining_backoff_s(0.1) == 0.0
    redial.on_dial_failed(0.1, refused=True)
    assert not redial.reset_backoff(0.2) and redial.remaining_backoff_s(0.2) > 0.0
    assert redial.reset_backoff(1.2)
