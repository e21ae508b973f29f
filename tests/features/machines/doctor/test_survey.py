"""How a voter validates the responses of the nodes that it probes."""

import time
from functools import partial
from random import Random

import pytest
from msgspec.msgpack import encode

from lab.certificates import CA
from lab.peer_hooks import TRUSTING_HOOKS, a_connection_budget
from lab.ports import a_free_address
from lab.rpcs import raw_call
from swarmlet.cluster.gossip.core.gossip import Gossip
from swarmlet.cluster.gossip.core.messages import Member
from swarmlet.cluster.gossip.core.settings import GossipSettings
from swarmlet.cluster.gossip.memberlist import Memberlist
from swarmlet.cluster.link_results import ConnectivityResult, NodeProbeResult
from swarmlet.cluster.link_survey import TRY_LINKS, ClusterProber
from swarmlet.cluster.raft.voter_clocks import CLOCK
from swarmlet.cluster.transport import PeerNetwork, Rpc, TrustLevel
from swarmlet.model.ids import NodeId

NODES = VOTER, OTHER = NodeId("a" * 16), NodeId("b" * 16)
A_TIME = encode(1e9)


async def surveyed(answers: dict[Rpc, bytes]) -> NodeProbeResult:
    async def give(answer: bytes, _sender: NodeId, _body: bytes) -> bytes:
        return answer

    at, now = {node: a_free_address() for node in NODES}, time.monotonic()
    voter, other = (
        PeerNetwork(node, CA.credentials(node), at[node], at.get, a_connection_budget(), hooks=TRUSTING_HOOKS)
        for node in NODES
    )
    for method, answer in answers.items():
        other.serve(raw_call(method.name), partial(give, answer))
    gossip = Gossip(Member(VOTER, "voter", at[VOTER], 1), "test", GossipSettings(), Random(1), now, signers=None)
    membership = Memberlist(gossip, at[VOTER], CA.signers(VOTER), voter)
    async with voter, other:
        return (await ClusterProber(voter, membership).probe_nodes(NODES))[OTHER]


def test_only_voters_may_request_link_probes() -> None:
    assert TRY_LINKS.trust is TrustLevel.VOTER


async def test_a_node_without_link_probes_still_reports_its_clock() -> None:
    found = await surveyed({CLOCK: A_TIME})

    assert "has no method" in found.problem and found.ahead_s is not None


async def test_a_nan_clock_and_unrequested_links_are_ignored() -> None:
    links = encode({VOTER: ConnectivityResult(), "stranger": ConnectivityResult(hears=False)})

    found = await surveyed({CLOCK: encode(float("nan")), TRY_LINKS: links})

    assert found == NodeProbeResult(links={VOTER: ConnectivityResult()})


@pytest.mark.parametrize("method", [CLOCK, TRY_LINKS], ids=lambda rpc: rpc.name)
@pytest.mark.parametrize("answer", [b"\xc1", b"\x81\xa1\xff\x80", b"\x81\xa1x" * 100_000], ids=["junk", "text", "deep"])
async def test_a_malformed_response_is_reported(method: Rpc, answer: bytes) -> None:
    assert f"{method.name} is malformed" in (await surveyed({CLOCK: A_TIME, method: answer})).problem
