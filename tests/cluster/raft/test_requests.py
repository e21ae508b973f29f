"""Writes that wait for the disk are bounded, and only those still waited for are proposed."""

import pytest

from swarmlet.cluster.raft.core.events import Propose
from swarmlet.cluster.raft.leader_calls import TooManyWrites
from swarmlet.cluster.raft.requests import GATHERED_BYTES_MAX, GATHERED_MAX, Requests


def gathered(requests: Requests, data: bytes) -> Propose:
    request, _ = requests.propose(None)
    proposal = Propose(request, data)
    requests.gather(proposal)
    return proposal


async def test_what_was_given_up_meanwhile_is_not_proposed() -> None:
    requests = Requests(lambda: None)
    waited_for = gathered(requests, b"a")
    request, given_up = requests.propose(None)
    requests.gather(Propose(request, b"b"))
    given_up.cancel()

    assert requests.take_gathered() == [waited_for]
    assert requests.take_gathered() == []


async def test_over_the_limit_of_bytes_or_number_a_write_is_refused_and_room_comes_back() -> None:
    requests = Requests(lambda: None)
    gathered(requests, bytes(GATHERED_BYTES_MAX))
    with pytest.raises(TooManyWrites):
        gathered(requests, b"x")
    requests.take_gathered()

    for _ in range(GATHERED_MAX):
        gathered(requests, b"")
    with pytest.raises(TooManyWrites):
        gathered(requests, b"")
    assert len(requests.take_gathered()) == GATHERED_MAX
