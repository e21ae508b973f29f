"""Commands that wait outlive a restart of the agent that they ask, but no refusal."""

from collections.abc import Callable

import pytest

from swarmlet.api.client import ApiError, BrokenOff, NoPeer
from swarmlet.api.schema import Problem
from swarmlet.cli import waiting
from swarmlet.cli.output import ProgressPrinter
from swarmlet.cli.waiting import poll_until_timeout
from swarmlet.errors import SwarmletError

AWAY = NoPeer(["127.0.0.1:8420: refused"])
NO_LEADER = ApiError(Problem(title="No leader", status=503, detail="none is elected"))
REFUSED = ApiError(Problem(title="Not found", status=404, detail="there is no stack 'shop'"))


@pytest.fixture(autouse=True)
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "POLL_S", 0.001)


def answering(*seen: int | SwarmletError) -> Callable[[], int]:
    """The last one stays."""
    left = list(seen)

    def look() -> int:
        now = left.pop(0) if len(left) > 1 else left[0]
        if isinstance(now, SwarmletError):
            raise now
        return now

    return look


def test_polls_that_fail_for_a_moment_are_made_anew_and_told(capsys: pytest.CaptureFixture[str]) -> None:
    found = poll_until_timeout(
        answering(1, AWAY, BrokenOff("127.0.0.1:8420", "reset"), NO_LEADER, 2), None, ProgressPrinter()
    )

    assert [next(found), next(found)] == [1, 2]
    assert "trying again: none is elected" in capsys.readouterr().out


def test_a_refusal_ends_them() -> None:
    with pytest.raises(ApiError, match="there is no stack"):
        next(poll_until_timeout(answering(REFUSED), None, ProgressPrinter()))


def test_they_end_with_the_time_out_whether_or_not_a_peer_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    assert set(poll_until_timeout(answering(1), 0.02, ProgressPrinter())) == {1}
    with pytest.raises(NoPeer):
        next(poll_until_timeout(answering(AWAY), 0.02, ProgressPrinter()))

    monkeypatch.setattr(waiting, "UNREACHABLE_TIMEOUT_S", 0.02)
    with pytest.raises(NoPeer):
        next(poll_until_timeout(answering(AWAY), None, ProgressPrinter()))
