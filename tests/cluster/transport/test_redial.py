"""Redial backoff, depending on the outcome of earlier dials."""

from random import Random

from swarmlet.cluster.transport.redial import BACKOFF_MAX_S, REDIALS_MAX, STABLE_AFTER_S, RedialPolicy


def test_immediately_dropped_connections_back_off_like_failed_dials() -> None:
    redial, now, dials = RedialPolicy(Random(1)), 0.0, 0

    while now < 10.0:
        dials += 1
        redial.on_connected(now)
        redial.on_connection_lost(now + 0.001, answered=False)
        now += 0.001 + redial.remaining_backoff_s(now + 0.001)

    assert dials < 25
    assert redial.remaining_backoff_s(now - 0.001) <= BACKOFF_MAX_S


def test_a_lost_healthy_connection_is_redialled_immediately_until_refused() -> None:
    for answered, stood_s in ((True, 0.0), (False, STABLE_AFTER_S)):
        redial = RedialPolicy(Random(1))
        redial.on_dial_failed(0.0, refused=False)
        redial.on_connected(1.0)

        assert redial.on_connection_lost(1.0 + stood_s, answered=answered)
        assert redial.remaining_backoff_s(1.0 + stood_s) == 0.0
        assert not redial.on_dial_failed(3.0, refused=True)
        assert not redial.on_dial_failed(4.0, refused=False)


def test_automatic_redials_are_limited() -> None:
    redial = RedialPolicy(Random(1))
    redial.on_connected(0.0)
    redial.on_connection_lost(0.0, answered=True)

    unasked = [redial.on_dial_failed(float(second), refused=False) for second in range(10)]

    assert unasked == [True] * REDIALS_MAX + [False] * (10 - REDIALS_MAX)


def test_contact_from_the_peer_resets_the_backoff_at_most_once_a_second() -> None:
    redial = RedialPolicy(Random(1))
    assert not redial.reset_backoff(0.0)
    for _ in range(8):
        redial.on_dial_failed(0.0, refused=True)

    assert redial.reset_backoff(0.1) and redial.remaining_backoff_s(0.1) == 0.0
    redial.on_dial_failed(0.1, refused=True)
    assert not redial.reset_backoff(0.2) and redial.remaining_backoff_s(0.2) > 0.0
    assert redial.reset_backoff(1.2)
