"""The Date header of HTTP responses."""

import pytest

from swarmlet._util.http_date import http_date


def test_the_date_follows_the_clock_from_second_to_second(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time", lambda: 784111777.9)
    assert http_date() == b"Sun, 06 Nov 1994 08:49:37 GMT"

    monkeypatch.setattr("time.time", lambda: 784111778.0)
    assert http_date() == b"Sun, 06 Nov 1994 08:49:38 GMT"
