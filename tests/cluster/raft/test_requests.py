"""The batch of pending writes is bounded, and cancelled writes are not proposed."""

import pytest

from swarmlet.cluster.raft.core.events import Propose
from swarmlet.cluster.raft.leader_calls import TooManyWrites
from swarmlet.cluster.raft.requests import BATCH_BYTES_MAX, BATCH_MAX, PendingRaftRequests


def gathered(requests: PendingRaftRequests, data: bytes) -> Propose:
    request, _ = requests.add_proposal(None)
    proposal = Propose(request, data)
    requests.add_to_batch(proposal)
    return proposal


async def test_a_cancelled_proposal_is_left_out_of_the_batch() -> None:
    requests = PendingRaftRequests(lambda: None)
    waited_for = gathered(requests, b"a")
    request, given_up = requests.add_proposal(None)
    requests.add_to_batch(Propose(request, b"b"))
    given_up.cancel()

    assert requests.take_batch() == [waited_for]
    assert requests.take_batch() == []


async def test_a_full_batch_rejects_writes_until_it_is_taken() -> None:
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
