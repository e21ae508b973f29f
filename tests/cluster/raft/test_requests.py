"""Writes that wait for the disk are bounded, and only those still waited for are proposed."""

import pytest

from swarmlet.cluster.raft.core.events import Propose
from swarmlet.cluster.raft.leader_calls import TooManyWrites
from swarmlet.cluster.raft.requests import BATCH_BYTES_MAX, BATCH_MAX, PendingRaftRequests


def gathered(requests: PendingRaftRequests, data: bytes) -> Propose:
    request, _ = requests.add_proposal(None)
    proposal = Propose(request, data)
    requests.add_to_batch(proposal)
    return proposal


async def test_what_was_given_up_meanwhile_is_not_proposed() -> None:
    requests = PendingRaftRequests(lambda: None)
    waited_for = gathered(requests, b"a")
    request, given_up = requests.add_proposal(None)
    requests.add_to_batch(Propose(request, b"b"))
    given_up.cancel()

    assert requests.take_batch() == [waited_for]
    assert requests.take_batch() == []


async def test_over_the_limit_of_bytes_or_number_a_write_is_refused_and_room_comes_back() -> None:
    requests = PendingRaftRequests(lambda: None)
    gathered(requests, bytes(BATCH_BYTES_MAX))
    with pytest.raises(TooManyWrites):
        gathered(requests, b"x")
    requests.take_batch()

    for _ in range(BATCH_MAX):
        gathered(requests, b"")
    with pytest.raises(TooManyWrites):
        gathered(requests, b"")
    assert len(requests.take_batch()) == BATCH_MAX
